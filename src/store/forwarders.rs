//! The calls of this crate that still go through [`Store`].

use crate::store::Store;

impl Store {
    pub(crate) fn survivors(&self) -> crate::store::survivors::Survivors<'_> {
        crate::store::survivors::Survivors::new(self)
    }

    #[cfg(all(test, feature = "failpoints"))]
    pub(crate) fn set_min_free_bytes(&self, bytes: u64) {
        self.quotas.set_min_free_bytes(bytes)
    }
}
