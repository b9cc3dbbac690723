//! The *change back*: once the real store is open, it takes over what programs have created in its stand-in.
//!
//! Clients wait meanwhile, so each step has a limit for each tenant. Whatever is not copied counts as evicted.

use super::StandInState;
use super::directories::carry_directories;
use super::outline::Outline;
use crate::error::Result;
use crate::format::layout;
use crate::store::disk::superseded;
use crate::store::root::root_file::read_root_file;

impl StandInState {
    /// Carries a stand-in's state into this store. `last` is the outline of the store that served before it.
    /// If the stand-in is lost, the values that it has superseded are still dropped.
    pub(crate) fn change_back(&self, stand_in: Option<&StandInState>, last: &Outline) -> Result<()> {
        let is_replacement = last.is_of_another(&self.root);
        let is_blank = is_replacement && self.is_blank();
        let list = read_root_file(&self.root.dir, layout::SUPERSEDED, "the list of superseded keys")?;
        let written = superseded::keys(list.as_deref().unwrap_or_default());
        self.drop_superseded(&written)?;
        match stand_in {
            Some(stand_in) => {
                let alike = carry_directories(stand_in, self, is_blank);
                self.carry_files(stand_in, &written, &alike);
            }
            None if is_replacement => self.continue_outline(last, is_blank),
            None => {}
        }
        if list.is_some() {
            self.root.dir.unlink(layout::SUPERSEDED)?;
        }
        Ok(())
    }

    fn is_blank(&self) -> bool {
        let index = self.index.lock();
        index.usage.keys == 0 && index.tenants.len() == 1
    }
}
