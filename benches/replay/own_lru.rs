//! The baseline: a backend that evicts by itself on a plain filesystem.

use std::io::Result;

use hashbrown::DefaultHashBuilder;
use lru::LruCache;

use crate::disk::{Batch, Disk};
use crate::layout::{File, Layout};

/// Files up to a total size, the least recently used first out.
pub struct Lru {
    files: LruCache<File, (), DefaultHashBuilder>,
    used: u64,
    capacity: u64,
}

impl Lru {
    pub fn new(capacity: u64) -> Lru {
        Lru { files: LruCache::unbounded_with_hasher(DefaultHashBuilder::default()), used: 0, capacity }
    }

    pub fn has(&self, file: File) -> bool {
        self.files.contains(&file)
    }

    /// Adds a file, or marks it as used if it is there.
    pub fn put(&mut self, file: File) {
        if self.files.put(file, ()).is_none() {
            self.used += file.size();
        }
        while self.used > self.capacity
            && let Some((victim, ())) = self.files.pop_lru()
        {
            self.used -= victim.size();
        }
    }
}

/// SGLang's and LMCache's LRU: a load is a use, and so is a put, even of a file that exists. It also stands in where a backend has
/// no LRU: vLLM's `fs` never evicts, and `nixl` deletes the oldest files.
pub struct OwnLru {
    lru: Lru,
    /// Whether the last file of a batch is the first to be evicted.
    reverses: bool,
}

impl OwnLru {
    pub fn new(layout: Layout, capacity: u64) -> OwnLru {
        OwnLru { lru: Lru::new(capacity), reverses: layout == Layout::Lmcache }
    }

    fn files(&self, batch: &Batch) -> Vec<File> {
        let files = batch.calls.iter().map(|call| call.file);
        if self.reverses { files.rev().collect() } else { files.collect() }
    }
}

impl Disk for OwnLru {
    fn has(&self, file: File) -> bool {
        self.lru.has(file)
    }

    fn load(&mut self, batch: &Batch) -> Result<()> {
        self.touch(batch)
    }

    fn store(&mut self, batch: &Batch) -> Result<()> {
        self.files(batch).into_iter().for_each(|file| self.lru.put(file));
        Ok(())
    }

    fn touch(&mut self, batch: &Batch) -> Result<()> {
        for file in self.files(batch) {
            self.lru.files.promote(&file);
        }
        Ok(())
    }
}
