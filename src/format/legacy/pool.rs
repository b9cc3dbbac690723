//! The pool of the offset allocator: `kv_cache.data` has all values, `kv_cache.meta` says which of them are alive.
//!
//! A record of the pool is u32 key length, u32 value length, u64 sequence, u32 flags, u32 CRC-32C of all that, the key and the
//! value; then the key, zeros up to a multiple of 4,096 from its start, and the value. The index is a protobuf message:
//! field 1 its version, field 2 the allocator's state, field 3 the first sequence that it does not vouch for, field 5 keys that
//! were evicted. The state is Mooncake's memory as it was: 40 bytes of the allocator, 1,080 of the nodes' lists, and then the
//! nodes, of 28 bytes each. All numbers are little-endian.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::fields::{FieldReader, Span, Stop, read_exactly, settle};
use super::malformed::Malformed;
use super::packed::{Packed, Place};
use super::storage_key::MAX_STORAGE_KEY_BYTES;

const VERSION: u64 = 3;
/// Before the nodes: base, shift, capacity, allocated bytes and number; then size, nodes, most nodes, free, lists.
const STATE_BYTES: usize = 40 + 20 + 32 + 4 * 256 + 4;
const NODE_BYTES: usize = 28;
/// Nodes that are read at once.
const CHUNK: u32 = 16 * 1024;
const HEAD_BYTES: usize = 24;
/// What of the head its checksum covers.
const SUMMED_HEAD_BYTES: usize = 20;
const HAS_CHECKSUM: u32 = 1;
const VALUE_ALIGNMENT: u64 = 4096;
const WINDOW_BYTES: usize = 8192;

/// What the pool's index says of it.
#[derive(Debug)]
pub struct PoolIndex {
    /// Where the nodes are in the index, and how many.
    nodes_at: u64,
    nodes: u32,
    base: u64,
    shift: u32,
    /// The first sequence that came too late for the index.
    end: u64,
    evicted: HashSet<Box<[u8]>>,
}

/// A stretch of the pool that is allocated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent(Span);

impl Extent {
    /// Where it begins.
    pub fn at(self) -> u64 {
        self.0.offset
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    bytes[at..].first_chunk().map_or(0, |found| u32::from_le_bytes(*found))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    bytes[at..].first_chunk().map_or(0, |found| u64::from_le_bytes(*found))
}

/// Reads the index of a pool of `pool_bytes`, but for its nodes.
pub fn read_index(index: &File, pool_bytes: u64) -> io::Result<Result<PoolIndex, Malformed>> {
    let index_bytes = index.metadata()?.len();
    let read = |buf: &mut [u8], at| index.read_at(buf, at);
    let found = || -> Result<PoolIndex, Stop> {
        let mut reader = FieldReader::<WINDOW_BYTES>::new(&read, Span { offset: 0, bytes: index_bytes });
        let mut version = 0;
        let mut end = 0;
        let mut state = None;
        let mut evicted = HashSet::new();
        while let Some(field) = reader.next()? {
            match field.number {
                1 => version = field.value()?,
                2 => state = Some(field.bytes()?),
                3 => end = field.value()?,
                5 => drop(evicted.insert(reader.read(field.bytes()?)?.into())),
                _ => {}
            }
        }
        if version != VERSION {
            return Err(Malformed::Version { found: version }.into());
        }
        let state = state.filter(|s| s.bytes >= STATE_BYTES as u64).ok_or(Malformed::Cut { at: 0 })?;
        let head = reader.read(Span { bytes: STATE_BYTES as u64, ..state })?;
        let shift = u64_at(&head, 8);
        let capacity = u64_at(&head, 16);
        let nodes = u32_at(&head, 44);
        let nodes_at = state.offset + STATE_BYTES as u64;
        // Behind the nodes is a number for each.
        if shift >= 32 || state.end() - nodes_at != u64::from(nodes) * (NODE_BYTES as u64 + 4) {
            return Err(Malformed::Cut { at: state.offset }.into());
        }
        if capacity != pool_bytes {
            return Err(Malformed::Misplaced { at: pool_bytes }.into());
        }
        Ok(PoolIndex { nodes_at, nodes, base: u64_at(&head, 0), shift: shift as u32, end, evicted })
    };
    settle(found())
}

impl PoolIndex {
    /// Every stretch that is allocated, a part of the nodes at a time.
    pub fn extents(&self, index: &File) -> impl Iterator<Item = io::Result<Vec<Extent>>> {
        (0..self.nodes).step_by(CHUNK as usize).map(|first| {
            let mut nodes = vec![0; NODE_BYTES * (self.nodes - first).min(CHUNK) as usize];
            if !read_exactly(index, &mut nodes, self.nodes_at + u64::from(first) * NODE_BYTES as u64)? {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let used = nodes.chunks_exact(NODE_BYTES).filter(|node| node[24] != 0).map(|node| {
                let [offset, bytes] = [0, 4].map(|at| u64::from(u32_at(node, at)) << self.shift);
                Extent(Span { offset: self.base.saturating_add(offset), bytes })
            });
            Ok(used.collect())
        })
    }

    /// The value of an extent, with its sequence: of two of one key the later counts. `None` for what was evicted, or
    /// came too late for the index. Where `is_summed` says so all of it is read, and compared with its checksum.
    pub fn read_value(
        &self,
        pool: &File,
        Extent(extent): Extent,
        is_summed: &dyn Fn(&Packed) -> bool,
    ) -> io::Result<Result<Option<(u64, Packed)>, Malformed>> {
        let mut head = [0; HEAD_BYTES];
        let cut = Malformed::Cut { at: extent.offset };
        if extent.bytes < HEAD_BYTES as u64 || !read_exactly(pool, &mut head, extent.offset)? {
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
        let behind_key = (HEAD_BYTES as u64 + key_bytes).next_multiple_of(VALUE_ALIGNMENT);
        if flags & !HAS_CHECKSUM != 0 || behind_key + value_bytes > extent.bytes {
            return Ok(Err(cut));
        }
        if key_bytes > MAX_STORAGE_KEY_BYTES as u64 {
            return Ok(Err(Malformed::KeyTooLong { bytes: key_bytes }));
        }
        let mut key = vec![0; key_bytes as usize];
        let key_at = extent.offset + HEAD_BYTES as u64;
        if !read_exactly(pool, &mut key, key_at)? {
            return Ok(Err(cut));
        }
        if self.evicted.contains(&*key) {
            return Ok(Ok(None));
        }
        let value = Span { offset: extent.offset + behind_key, bytes: value_bytes };
        let packed = Packed { key: key.into(), place: Place { key_at, value } };
        if flags & HAS_CHECKSUM != 0 && is_summed(&packed) {
            let mut found = crc32c::crc32c_append(crc32c::crc32c(&head[..SUMMED_HEAD_BYTES]), &packed.key);
            let mut buffer = vec![0; value_bytes.min(1 << 20) as usize];
            let mut at = value.offset;
            while at < value.end() {
                let part = (value.end() - at).min(buffer.len() as u64) as usize;
                if !read_exactly(pool, &mut buffer[..part], at)? {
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
