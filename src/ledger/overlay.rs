//! A view of the ledger's file that keeps redb's writes in memory, so that inspecting the file does not change it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use parking_lot::Mutex;
use redb::{BackendError, StorageBackend};

const BLOCK_BYTES: u64 = 4096;

/// A file with changes that exist only in memory. Nobody may write the file itself meanwhile.
#[derive(Debug)]
pub(super) struct CopyOnWriteFileView {
    file: File,
    changes: Mutex<InMemoryFileChanges>,
}

#[derive(Debug)]
struct InMemoryFileChanges {
    length: u64,
    /// The file's bytes from this offset on read as zeros, because the view was once truncated to this length.
    file_end: u64,
    /// The blocks that were written, by their number.
    blocks: BTreeMap<u64, Vec<u8>>,
}

/// The part of a read or write that lies in one block.
struct IoRangeWithinBlock {
    block: u64,
    in_block: Range<usize>,
    in_buffer: Range<usize>,
}

impl InMemoryFileChanges {
    /// Divides a read or write into blocks. Fails if it reaches beyond the end.
    fn split_into_blocks(
        &self,
        offset: u64,
        bytes: usize,
    ) -> io::Result<impl Iterator<Item = IoRangeWithinBlock> + use<>> {
        let end = offset.checked_add(bytes as u64).filter(|end| *end <= self.length);
        let end =
            end.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "beyond the end of the file"))?;
        Ok((offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES)).map(move |block| {
            let block_start = block * BLOCK_BYTES;
            let from = offset.max(block_start);
            let to = end.min(block_start + BLOCK_BYTES);
            let relative_to = |start: u64| (from - start) as usize..(to - start) as usize;
            IoRangeWithinBlock { block, in_block: relative_to(block_start), in_buffer: relative_to(offset) }
        }))
    }

    /// Reads the underlying file at `offset`, ignoring the blocks that were written to the overlay.
    fn read_file(&self, file: &File, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let present = self.file_end.saturating_sub(offset).min(out.len() as u64);
        let (data, zeros) = out.split_at_mut(present as usize);
        zeros.fill(0);
        file.read_exact_at(data, offset)
    }

    fn read_block(&self, file: &File, block: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; BLOCK_BYTES as usize];
        self.read_file(file, block * BLOCK_BYTES, &mut bytes)?;
        Ok(bytes)
    }
}

impl CopyOnWriteFileView {
    pub(super) fn new(file: File, length: u64) -> CopyOnWriteFileView {
        CopyOnWriteFileView {
            file,
            changes: Mutex::new(InMemoryFileChanges { length, file_end: length, blocks: BTreeMap::new() }),
        }
    }
}

impl StorageBackend for CopyOnWriteFileView {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.changes.lock().length)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let changes = self.changes.lock();
        let pieces = changes.split_into_blocks(offset, out.len())?;
        changes.read_file(&self.file, offset, out)?;
        for piece in pieces {
            if let Some(block) = changes.blocks.get(&piece.block) {
                out[piece.in_buffer].copy_from_slice(&block[piece.in_block]);
            }
        }
        Ok(())
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        let mut changes = self.changes.lock();
        changes.length = length;
        changes.file_end = changes.file_end.min(length);
        changes.blocks.retain(|block, _| block * BLOCK_BYTES < length);
        if let Some(last) = changes.blocks.get_mut(&(length / BLOCK_BYTES)) {
            last[(length % BLOCK_BYTES) as usize..].fill(0);
        }
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut changes = self.changes.lock();
        for piece in changes.split_into_blocks(offset, data.len())? {
            let mut block = match changes.blocks.remove(&piece.block) {
                Some(written) => written,
                None => changes.read_block(&self.file, piece.block)?,
            };
            block[piece.in_block].copy_from_slice(&data[piece.in_buffer]);
            changes.blocks.insert(piece.block, block);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use redb::backends::InMemoryBackend;

    use super::*;
    use crate::random::Random;

    #[test]
    fn an_overlay_reads_like_a_copy_and_leaves_its_file_alone() {
        let mut random = Random(7);
        let mut below = |bound: u64| random.below(bound as _) as u64;
        let original: Vec<u8> = (0..10_000_u32).map(|n| (n % 251) as u8 + 1).collect();
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&original, 0).unwrap();
        for _ in 0..50 {
            let overlay = CopyOnWriteFileView::new(file.try_clone().unwrap(), 10_000);
            let copy = InMemoryBackend::new();
            copy.set_len(10_000).unwrap();
            copy.write(0, &original).unwrap();
            for mark in 1..20 {
                if below(4) == 0 {
                    let length = below(20_000);
                    overlay.set_len(length).unwrap();
                    copy.set_len(length).unwrap();
                }
                let data = vec![mark; 1 + below(6000) as usize];
                let offset = below(15_000);
                assert_eq!(overlay.write(offset, &data).is_ok(), copy.write(offset, &data).is_ok());
                let offset = below(copy.len().unwrap() + 1);
                let mut found = vec![255; (copy.len().unwrap() - offset) as usize];
                let mut expected = found.clone();
                overlay.read(offset, &mut found).unwrap();
                copy.read(offset, &mut expected).unwrap();
                assert!(found == expected, "at {offset}");
            }
        }
        let mut left = vec![0; file.metadata().unwrap().len() as usize];
        file.read_exact_at(&mut left, 0).unwrap();
        assert!(left == original);
    }
}
