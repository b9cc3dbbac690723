//! Saves each tenant's ownership checksums, which spare a removal from opening every record, from a stop to the next start.

use hashbrown::HashMap;

use super::Recovery;
use crate::error::Result;
use crate::format::layout;
use crate::key::{Epoch, Tenant};
use crate::os::OpenFor;
use crate::scope::Scope;
use crate::store::base::epoch::evidence::{self, take_first_bytes};
use crate::store::base::root::root_file::write_root_file;

/// The first bytes of the file.
const MAGIC: &[u8; 16] = b"FENCEFS-PROVEN1\n";

/// Parses the file of ownership checksums. Returns, for each tenant and epoch, the checksum of each group of records.
/// Returns `None` if the file is truncated or has another format.
fn decode(bytes: &[u8]) -> Option<HashMap<(Tenant, Epoch), HashMap<u16, u64>>> {
    let mut rest = bytes.strip_prefix(MAGIC)?;
    let mut found = HashMap::new();
    while !rest.is_empty() {
        let [length] = take_first_bytes(&mut rest)?;
        let (tenant, left) = rest.split_at_checked(usize::from(length))?;
        rest = left;
        let epoch = Epoch(u64::from_le_bytes(take_first_bytes(&mut rest)?));
        found.insert((Tenant::new(tenant).ok()?, epoch), evidence::decode_group_sums(&mut rest)?);
    }
    Some(found)
}

impl Recovery {
    /// Saves every tenant's checksums over the records that are known to be its own. A start that loads the checkpoint
    /// reads no records, so it could not compute them itself.
    pub(in crate::store) fn save_ownership_checksums(&self) -> Result<()> {
        let mut bytes = MAGIC.to_vec();
        for tenant_epoch in self.records.tenant_epochs_in(&Scope::Global) {
            let name = tenant_epoch.tenant.as_str().as_bytes();
            bytes.push(name.len() as u8);
            bytes.extend_from_slice(name);
            bytes.extend_from_slice(&tenant_epoch.epoch.0.to_le_bytes());
            tenant_epoch.known.encode(&mut bytes);
        }
        write_root_file(&self.base.root.dir, layout::PROVEN, &bytes, true)
    }

    /// Loads the checksums over each tenant's known records that the last stop saved. Without them, a tenant's next removal
    /// must read all its records to prove that they are the tenant's.
    pub(in crate::store) fn load_ownership_checksums(&self) {
        let tenant_epochs = self.records.tenant_epochs_in(&Scope::Global);
        tenant_epochs.iter().for_each(|tenant_epoch| tenant_epoch.known.mark_unverified());
        let Ok(Some(file)) = self.base.root.dir.open_file(layout::PROVEN, OpenFor::Read) else { return };
        let mut bytes = Vec::new();
        let read = std::io::Read::read_to_end(&mut &file, &mut bytes);
        let Some(mut found) = read.ok().and_then(|_| decode(&bytes)) else {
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

#[cfg(test)]
mod tests {
    use super::evidence::OwnershipChecksums;
    use super::*;
    use crate::format::layout::Shards;
    use crate::key::Digest;

    #[test]
    fn what_a_stop_leaves_is_read_whole_or_not_at_all() {
        let mut bytes = MAGIC.to_vec();
        let evidence = OwnershipChecksums::new(Shards::FEW);
        evidence.add_record(Digest::from_u128(7 << 112), 1);
        bytes.push(1);
        bytes.push(b'a');
        bytes.extend_from_slice(&3_u64.to_le_bytes());
        evidence.encode(&mut bytes);
        let found = decode(&bytes).unwrap();
        let sums = &found[&(Tenant::new(b"a").unwrap(), Epoch(3))];
        assert_eq!(sums.iter().collect::<Vec<_>>(), [(&7, &evidence.checksum_of_shard(0))]);
        for cut in MAGIC.len() + 1..bytes.len() {
            assert!(decode(&bytes[..cut]).is_none(), "{cut}");
        }
    }
}
