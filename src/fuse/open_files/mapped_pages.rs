//! Keeps the write-back of a mapped page from undoing a write(2), where the daemon copies the data.
//!
//! The kernel drops cached pages before a write that bypasses the cache, but a map can read a page again before the daemon has that
//! write. Writing the whole page back would then restore the old bytes. So the daemon keeps a copy of the page as the kernel has it, and
//! takes from a write-back only the bytes that differ from the copy.

use std::borrow::Cow;
use std::fs::File;
use std::num::NonZeroUsize;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};

use lru::LruCache;
use rustix::param::page_size;

use crate::sync::Mutex;

/// The most memory for copies of mapped pages. Beyond it, the least recently used pages are forgotten.
const MAX_PAGE_COPY_BYTES: usize = 64 << 20;

/// Where the data of a WRITE comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteDataOrigin {
    /// A write(2) that bypasses the page cache.
    Uncached,
    /// A write(2) that has changed the cached pages too.
    Cached,
    /// Pages that were changed through a map.
    WriteBack,
}

/// An open inode's id in [`MappedPages`], once it has pages there. The lock around it orders writes and cache fills.
pub(super) type MappedPagesInodeId = Option<u64>;

#[derive(PartialEq, Eq, Hash)]
struct InodePageId {
    inode: u64,
    number: u64,
}

/// Pages that a mapping may have cached. Each is copied before an uncached write, so that write-back cannot undo the write.
pub(crate) struct MappedPages {
    pages: Mutex<LruCache<InodePageId, Option<Vec<u8>>>>,
    inodes: AtomicU64,
}

tables!(MappedPages { pages });

impl Default for MappedPages {
    fn default() -> Self {
        // `LruCache::new` would allocate all of its table now.
        let mut pages = LruCache::unbounded();
        pages.resize(NonZeroUsize::new(MAX_PAGE_COPY_BYTES / page_size()).unwrap_or(NonZeroUsize::MIN));
        MappedPages { pages: Mutex::new(pages), inodes: AtomicU64::new(0) }
    }
}

fn pages_in_range(inode: u64, offset: u64, length: usize) -> impl Iterator<Item = InodePageId> {
    let end = offset.saturating_add(length as u64).div_ceil(page_size() as u64);
    (offset / page_size() as u64..end).map(move |number| InodePageId { inode, number })
}

/// A page of a file, with zeros past its end.
fn read_page(file: &File, page: &InodePageId) -> std::io::Result<Vec<u8>> {
    let mut bytes = vec![0; page_size()];
    file.read_at(&mut bytes, page.number * page_size() as u64).map(|_| bytes)
}

impl MappedPages {
    /// Records a READ that fills the page cache. The caller passes `data` to be copied if writes can bypass the daemon.
    pub(crate) fn note_cache_filling_read(
        &self,
        tracked: &mut MappedPagesInodeId,
        offset: u64,
        length: usize,
        data: Option<&[u8]>,
    ) {
        let inode = *tracked.get_or_insert_with(|| self.inodes.fetch_add(1, Ordering::Relaxed));
        let mut known = self.pages.lock();
        let mut copies = data.map(|data| data.chunks(page_size()));
        let padded = |bytes: &[u8]| [bytes, &vec![0; page_size() - bytes.len()]].concat();
        for page in pages_in_range(inode, offset, length) {
            known.put(page, copies.as_mut().map(|copies| padded(copies.next().unwrap_or_default())));
        }
    }

    /// Records a WRITE in advance, and returns the bytes to write. Of an mmap's write-back, only changed bytes apply.
    pub(crate) fn record_write_and_merge_bytes<'a>(
        &self,
        tracked: MappedPagesInodeId,
        file: &File,
        source: WriteDataOrigin,
        offset: u64,
        data: &'a [u8],
    ) -> std::io::Result<Cow<'a, [u8]>> {
        let mut merged = Cow::Borrowed(data);
        for page in tracked.into_iter().flat_map(|inode| pages_in_range(inode, offset, data.len())) {
            let Some(copy) = self.pages.lock().pop(&page) else { continue };
            let copy = match (source, copy) {
                (WriteDataOrigin::Uncached, None) => Some(read_page(file, &page)?),
                (WriteDataOrigin::Uncached, copy) => copy,
                (WriteDataOrigin::WriteBack, Some(mut copy)) => {
                    // A write-back starts at a page boundary.
                    let start = (page.number * page_size() as u64).saturating_sub(offset) as usize;
                    let bytes =
                        merged.to_mut()[start..].iter_mut().zip(&mut copy).zip(read_page(file, &page)?);
                    for ((byte, cached), stored) in bytes {
                        if std::mem::replace(cached, *byte) == *byte {
                            *byte = stored;
                        }
                    }
                    Some(copy)
                }
                (WriteDataOrigin::WriteBack | WriteDataOrigin::Cached, _) => None,
            };
            self.pages.lock().put(page, copy);
        }
        Ok(merged)
    }
}

#[cfg(test)]
mod tests {
    use super::WriteDataOrigin::{Cached, Uncached, WriteBack};
    use super::*;

    /// Each case starts with `aaaa` in a file's cached second page. A step with `None` reads the page into the cache again.
    #[test]
    fn a_write_back_changes_only_what_the_map_has_changed() {
        let write = (Some(Uncached), "W");
        let fill = (None, "");
        for (case, steps, stored) in [
            ("the map has missed a write", vec![write, (Some(WriteBack), "aaaM")], "WaaM"),
            (
                "and is written back twice",
                vec![write, (Some(WriteBack), "aaaM"), (Some(WriteBack), "aaMa")],
                "WaMa",
            ),
            ("the map has seen it, and undoes it", vec![write, fill, (Some(WriteBack), "aaaM")], "aaaM"),
            (
                "the page was cached by a write",
                vec![write, (Some(Cached), "CCCC"), (Some(WriteBack), "aCCC")],
                "aCCC",
            ),
        ] {
            let pages = MappedPages::default();
            let file = tempfile::tempfile().unwrap();
            let mut tracked = None;
            file.write_all_at(b"aaaa", page_size() as u64).unwrap();
            for (source, data) in [fill].into_iter().chain(steps) {
                let Some(source) = source else {
                    pages.note_cache_filling_read(&mut tracked, 0, 2 * page_size(), None);
                    continue;
                };
                file.write_all_at(
                    &pages
                        .record_write_and_merge_bytes(
                            tracked,
                            &file,
                            source,
                            page_size() as u64,
                            data.as_bytes(),
                        )
                        .unwrap(),
                    page_size() as u64,
                )
                .unwrap();
            }
            assert_eq!(
                &read_page(&file, &InodePageId { inode: 0, number: 1 }).unwrap()[..4],
                stored.as_bytes(),
                "{case}"
            );
        }
    }
}
