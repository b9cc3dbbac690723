//! The change back from the stand-in store: once the real store is open, it takes over what programs have created there.
//!
//! Clients wait meanwhile, so each step has a limit for each tenant. Whatever is not copied counts as evicted.

use super::StandInTransfer;
use super::directories::copy_directories_from_stand_in;
use super::outline::Outline;
use crate::error::Result;
use crate::format::layout;
use crate::store::base::disk::superseded;
use crate::store::base::root::root_file::read_root_file;

impl StandInTransfer {
    /// Copies the state of the stand-in store `stand_in` into this store. `last` describes the directories of the store
    /// that served before. If the stand-in store is lost, the keys that were changed in it still lose their old values.
    pub(crate) fn take_over_from_stand_in_store(
        &self,
        stand_in: Option<&StandInTransfer>,
        last: &Outline,
    ) -> Result<()> {
        let is_unused = *self.was_unused.get_or_init(|| self.has_no_keys_or_extra_tenants());
        let is_replacement = last.is_of_another_store(&self.base.root);
        // A store that has served this mount before has only older settings.
        let is_blank = is_replacement && (is_unused || last.descends_from(&self.base.root));
        let list =
            read_root_file(&self.base.root.dir, layout::SUPERSEDED_KEYS_FILE, "the list of superseded keys")?;
        let written = superseded::parse_superseded_keys(list.as_deref().unwrap_or_default());
        self.evict_keys_changed_in_stand_in(&written)?;
        match stand_in {
            Some(stand_in) => {
                self.drop_absent(&stand_in.absent.lock(), last, Some(stand_in))?;
                let alike = copy_directories_from_stand_in(stand_in, self, is_blank);
                self.copy_files_from_stand_in(stand_in, &written, &alike);
            }
            None if is_replacement => self.recreate_dirs_of_previous_store(last, is_blank),
            None => {}
        }
        if list.is_some() {
            self.base.root.dir.unlink(layout::SUPERSEDED_KEYS_FILE)?;
        }
        Ok(())
    }

    pub(super) fn has_no_keys_or_extra_tenants(&self) -> bool {
        let index = self.base.index.lock();
        index.usage().keys == 0 && index.tenants().len() == 1
    }
}
