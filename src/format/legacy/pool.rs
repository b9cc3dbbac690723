//! The pool of Mooncake's offset allocator. `kv_cache.data` has all values, and `kv_cache.meta` lists the live ones.
//!
//! A record has a head: u32 key length, u32 value length, u64 sequence number, u32 flags, and the u32 CRC-32C of those
//! fields, the key and the value. The key follows, then zeros up to a multiple of 4,096 from the record's start, then the
//! value. The index is a protobuf message: field 1 is its version, 2 the allocator's state, 3 the first sequence number
//! that it does not cover, and 5 the evicted keys. The state is a dump of Mooncake's memory: 40 bytes of the allocator,
//! 1,080 of its free lists, and then its nodes, of 28 bytes for each range. All numbers are little-endian.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::fields::{FieldReader, ParseFailure, Span, fill_buffer_from_file, split_io_error_from_malformed};
use super::malformed::Malformed;
use super::packed::{Packed, Place};
use super::storage_key::MAX_STORAGE_KEY_BYTES;
use crate::format::cursor::Cursor;

const VERSION: u64 = 3;
/// The size of the saved state before the nodes: 40 bytes of the allocator's fields, then its counters and free lists.
const ALLOCATOR_STATE_BYTES: usize = 40 + 20 + 32 + 4 * 256 + 4;
const ALLOCATOR_NODE_BYTES: usize = 28;
/// How many of the allocator's nodes are read at once.
const ALLOCATOR_NODES_PER_READ: u32 = 16 * 1024;
const RECORD_HEADER_BYTES: usize = 24;
/// How many bytes of a record's head its checksum covers.
const CHECKSUMMED_HEADER_BYTES: usize = 20;
const HAS_CHECKSUM: u32 = 1;
const VALUE_ALIGNMENT: u64 = 4096;
const READ_BUFFER_BYTES: usize = 8192;

/// The parsed index of a pool, without the allocator's nodes.
#[derive(Debug)]
pub struct PoolIndex {
    /// The offset of the allocator's nodes in the index file, and their number.
    nodes_at: u64,
    nodes: u32,
    base: u64,
    shift: u32,
    /// The first sequence number that the index does not cover. Records from this number on were written after it.
    end: u64,
    evicted: HashSet<Box<[u8]>>,
}

/// An allocated range of the pool, which holds one record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent(Span);

impl Extent {
    /// The extent's offset in the pool.
    pub fn at(self) -> u64 {
        self.0.offset
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    (&bytes[at..]).take_u32().unwrap_or(0)
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    (&bytes[at..]).take_u64().unwrap_or(0)
}

/// Reads the index of a pool of `pool_bytes` bytes. [`PoolIndex::extents`] reads the allocator's nodes later.
pub fn read_index(index: &File, pool_bytes: u64) -> io::Result<Result<PoolIndex, Malformed>> {
    let index_bytes = index.metadata()?.len();
    let read = |buf: &mut [u8], at| index.read_at(buf, at);
    let found = || -> Result<PoolIndex, ParseFailure> {
        let mut reader = FieldReader::<READ_BUFFER_BYTES>::new(&read, Span { offset: 0, bytes: index_bytes });
        let mut version = 0;
        let mut end = 0;
        let mut state = None;
        let mut evicted = HashSet::new();
        while let Some(field) = reader.next()? {
            match field.number {
                1 => version = field.require_varint()?,
                2 => state = Some(field.require_byte_span()?),
                3 => end = field.require_varint()?,
                5 => drop(evicted.insert(reader.read(field.require_byte_span()?)?.into())),
                _ => {}
            }
        }
        if version != VERSION {
            return Err(Malformed::Version { found: version }.into());
        }
        let state =
            state.filter(|s| s.bytes >= ALLOCATOR_STATE_BYTES as u64).ok_or(Malformed::Cut { at: 0 })?;
        let head = reader.read(Span { bytes: ALLOCATOR_STATE_BYTES as u64, ..state })?;
        let shift = u64_at(&head, 8);
        let capacity = u64_at(&head, 16);
        let nodes = u32_at(&head, 44);
        let nodes_at = state.offset + ALLOCATOR_STATE_BYTES as u64;
        // The state ends with one u32 for each node.
        if shift >= 32 || state.end() - nodes_at != u64::from(nodes) * (ALLOCATOR_NODE_BYTES as u64 + 4) {
            return Err(Malformed::Cut { at: state.offset }.into());
        }
        if capacity != pool_bytes {
            return Err(Malformed::Misplaced { at: pool_bytes }.into());
        }
        Ok(PoolIndex { nodes_at, nodes, base: u64_at(&head, 0), shift: shift as u32, end, evicted })
    };
    split_io_error_from_malformed(found())
}

impl PoolIndex {
    /// Reads the allocator's nodes in chunks, and yields the allocated extents of each chunk.
    pub fn extents(&self, index: &File) -> impl Iterator<Item = io::Result<Vec<Extent>>> {
        (0..self.nodes).step_by(ALLOCATOR_NODES_PER_READ as usize).map(|first| {
            let mut nodes =
                vec![0; ALLOCATOR_NODE_BYTES * (self.nodes - first).min(ALLOCATOR_NODES_PER_READ) as usize];
            if !fill_buffer_from_file(
                index,
                &mut nodes,
                self.nodes_at + u64::from(first) * ALLOCATOR_NODE_BYTES as u64,
            )? {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let (nodes, _) = nodes.as_chunks::<ALLOCATOR_NODE_BYTES>();
            let used = nodes.iter().filter(|node| node[24] != 0).map(|node| {
                let [offset, bytes] = [0, 4].map(|at| u64::from(u32_at(&node[..], at)) << self.shift);
                Extent(Span { offset: self.base.saturating_add(offset), bytes })
            });
            Ok(used.collect())
        })
    }

    /// Reads an extent's record, and returns its sequence number (highest for a key's newest record), key and position.
    /// `None` means evicted, or newer than the index. If `is_summed` returns true, the value's checksum is verified.
    pub fn read_value(
        &self,
        pool: &File,
        Extent(extent): Extent,
        is_summed: &dyn Fn(&Packed) -> bool,
    ) -> io::Result<Result<Option<(u64, Packed)>, Malformed>> {
        let mut head = [0; RECORD_HEADER_BYTES];
        let cut = Malformed::Cut { at: extent.offset };
        if extent.bytes < RECORD_HEADER_BYTES as u64
            || !fill_buffer_from_file(pool, &mut head, extent.offset)?
        {
            return Ok(Err(cut));
        }
        let key_bytes = u64::from(u32_at(&head, 0));
        let value_bytes = u64::from(u32_at(&head, 4));
        let sequence = u64_at(&head, 8);
        let flags = u32_at(&head, 16);
        let sum = u32_at(&head, 20);
        if sequence >= self.end {
            return Ok(Ok(None));
        }
        let behind_key = (RECORD_HEADER_BYTES as u64 + key_bytes).next_multiple_of(VALUE_ALIGNMENT);
        if flags & !HAS_CHECKSUM != 0 || behind_key + value_bytes > extent.bytes {
            return Ok(Err(cut));
        }
        if key_bytes > MAX_STORAGE_KEY_BYTES as u64 {
            return Ok(Err(Malformed::KeyTooLong { bytes: key_bytes }));
        }
        let mut key = vec![0; key_bytes as usize];
        let key_at = extent.offset + RECORD_HEADER_BYTES as u64;
        if !fill_buffer_from_file(pool, &mut key, key_at)? {
            return Ok(Err(cut));
        }
        if self.evicted.contains(&*key) {
            return Ok(Ok(None));
        }
        let value = Span { offset: extent.offset + behind_key, bytes: value_bytes };
        let packed = Packed { key: key.into(), place: Place { key_at, value } };
        if flags & HAS_CHECKSUM != 0 && is_summed(&packed) {
            let mut found =
                crc32c::crc32c_append(crc32c::crc32c(&head[..CHECKSUMMED_HEADER_BYTES]), &packed.key);
            let mut buffer = vec![0; value_bytes.min(1 << 20) as usize];
            let mut at = value.offset;
            while at < value.end() {
                let part = (value.end() - at).min(buffer.len() as u64) as usize;
                if !fill_buffer_from_file(pool, &mut buffer[..part], at)? {
                    return Ok(Err(cut));
                }
                found = crc32c::crc32c_append(found, &buffer[..part]);
                at += part as u64;
            }
            if found != sum {
                return Ok(Err(Malformed::Checksum));
            }
        }
        Ok(Ok(Some((sequence, packed))))
    }
}
