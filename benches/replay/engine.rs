//! A model of an engine: prefills in chunks, with a memory tier in front of the disk.

use std::collections::VecDeque;
use std::io::Result;
use std::time::Duration;

use crate::disk::{Batch, Disk};
use crate::layout::{Call, Layout};
use crate::own_lru::Lru;

pub const BLOCK_TOKENS: u64 = 512;
/// Blocks that are computed and stored at once: 8,192 tokens.
const CHUNK_BLOCKS: usize = 16;
/// Threads in each of vLLM's two pools.
const POOL_THREADS: u32 = 16;

pub struct Request {
    pub blocks: Vec<u64>,
    /// Tokens in the last block.
    pub last_tokens: u64,
}

#[derive(Debug, Clone, Copy, serde::Deserialize)]
pub struct Engine {
    pub layout: Layout,
    /// The size of the memory tier.
    pub memory_blocks: u64,
    /// Whether the blocks that come from memory are touched on the disk, as fencefs's adapters do.
    pub touches: bool,
    /// Requests whose chunks take turns.
    pub in_flight: usize,
    /// The time to compute a chunk.
    pub pause_ms: u64,
}

#[derive(Debug, Default, serde::Serialize)]
pub struct Counts {
    blocks: u64,
    /// Look-ups on the disk: the blocks that were loaded, and the first one that was missing.
    gets: u64,
    prefix_hits: u64,
    tokens: u64,
    /// Tokens that were not computed, whether memory or the disk had them.
    usable_tokens: u64,
}

/// A request whose first `done` blocks are loaded or computed.
struct Prefill<'a> {
    blocks: &'a [u64],
    done: usize,
}

struct Running<'a> {
    engine: Engine,
    disk: &'a mut dyn Disk,
    memory: Lru,
    now: Duration,
    batches: u32,
    counts: Counts,
}

impl Engine {
    pub fn play(self, requests: &[Request], disk: &mut dyn Disk) -> Result<Counts> {
        let memory = Lru::new(self.memory_blocks * self.layout.block_size());
        let mut running = Running {
            engine: self,
            disk,
            memory,
            now: Duration::ZERO,
            batches: 0,
            counts: Counts::default(),
        };
        let (mut waiting, mut prefills) = (requests.iter(), VecDeque::new());
        loop {
            while prefills.len() < self.in_flight.max(1)
                && let Some(request) = waiting.next()
            {
                prefills.push_back(running.admit(request)?);
            }
            let Some(mut prefill) = prefills.pop_front() else { return Ok(running.counts) };
            running.compute_chunk(&mut prefill)?;
            if prefill.done < prefill.blocks.len() {
                prefills.push_back(prefill);
            }
        }
    }
}

impl Running<'_> {
    /// Takes a request's prefix from memory, and what follows that from the disk.
    fn admit<'r>(&mut self, request: &'r Request) -> Result<Prefill<'r>> {
        let layout = self.engine.layout;
        let (all, missing_tokens) = (request.blocks.len(), BLOCK_TOKENS - request.last_tokens);
        // Engines store whole blocks only.
        let drops_last = missing_tokens > 0 && layout != Layout::Trace;
        let blocks = &request.blocks[..all.saturating_sub(drops_last.into())];

        let in_memory = layout.usable(blocks, |file| self.memory.has(file));
        let done = in_memory + layout.usable(&blocks[in_memory..], |file| self.disk.has(file));
        if self.engine.touches {
            let batch = self.batch(layout.loads(&blocks[..in_memory]), false);
            self.disk.touch(&batch)?;
        }
        let batch = self.batch(layout.loads(&blocks[in_memory..done]), true);
        self.disk.load(&batch)?;
        self.keep_in_memory(&blocks[..done]);

        let tokens = (all as u64 * BLOCK_TOKENS).saturating_sub(missing_tokens);
        self.counts.blocks += blocks.len() as u64;
        self.counts.gets += (blocks.len().min(done + 1) - in_memory) as u64;
        self.counts.prefix_hits += done as u64;
        self.counts.tokens += tokens;
        self.counts.usable_tokens += tokens.min(done as u64 * BLOCK_TOKENS);
        Ok(Prefill { blocks, done })
    }

    fn compute_chunk(&mut self, prefill: &mut Prefill) -> Result<()> {
        let end = prefill.blocks.len().min(prefill.done + CHUNK_BLOCKS);
        self.now += Duration::from_millis(self.engine.pause_ms);
        let batch = self.batch(self.engine.layout.stores(&prefill.blocks[prefill.done..end]), false);
        self.disk.store(&batch)?;
        self.keep_in_memory(&prefill.blocks[..end]);
        prefill.done = end;
        Ok(())
    }

    /// The memory tier is an LRU that drops a prompt from its end, as the engines' are.
    fn keep_in_memory(&mut self, prefix: &[u64]) {
        if self.engine.memory_blocks > 0 {
            self.engine.layout.stores(prefix).iter().rev().for_each(|call| self.memory.put(call.file));
        }
    }

    fn batch(&mut self, calls: Vec<Call>, loads: bool) -> Batch {
        self.batches += 1;
        let thread = match self.engine.layout {
            Layout::Trace => 0,
            Layout::Vllm => self.batches % POOL_THREADS + POOL_THREADS * u32::from(loads),
            _ => loads.into(),
        };
        Batch { calls, thread, at: self.now }
    }
}
