//! Saves each tenant's ownership checksums, which spare a removal from opening every record, from a stop to the next start.

use super::Recovery;
use crate::config::Durability;
use crate::error::Result;
use crate::format::{evidence, layout};
use crate::os::OpenFor;
use crate::scope::Scope;
use crate::store::base::root::root_file::write_root_file;

impl Recovery {
    /// Saves every tenant's checksums over the records that are known to be its own. A start that loads the checkpoint
    /// reads no records, so it could not compute them itself.
    pub(in crate::store) fn save_ownership_checksums(&self) -> Result<()> {
        let tenants = self.base.tenant_epochs_in(&Scope::Global);
        let bytes = evidence::encode(tenants.iter().map(|it| (&it.tenant, it.epoch, it.known.group_sums())));
        write_root_file(&self.base.root.dir, layout::PROVEN, &bytes, Durability::Fsync)
    }

    /// Loads the checksums over each tenant's known records that the last stop saved. Without them, a tenant's next removal
    /// must read all its records to prove that they are the tenant's.
    pub(in crate::store) fn load_ownership_checksums(&self) {
        let tenant_epochs = self.base.tenant_epochs_in(&Scope::Global);
        tenant_epochs.iter().for_each(|tenant_epoch| tenant_epoch.known.mark_unverified());
        let Ok(Some(file)) = self.base.root.dir.open_file(layout::PROVEN, OpenFor::Read) else { return };
        let mut bytes = Vec::new();
        let read = std::io::Read::read_to_end(&mut &file, &mut bytes);
        let Some(mut found) = read.ok().and_then(|_| evidence::decode(&bytes)) else {
            log::warn!(
                "the store's file `{}` cannot be read, so each tenant's next removal checks its records \
                 again",
                layout::PROVEN
            );
            return;
        };
        for tenant_epoch in tenant_epochs {
            if let Some(known) = found.remove(&(tenant_epoch.tenant.clone(), tenant_epoch.epoch)) {
                tenant_epoch.known.replace_group_sums(known);
            }
        }
    }
}
