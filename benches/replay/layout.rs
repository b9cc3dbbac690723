//! The files that the engines' backends keep for a block, and the order in which they use them.
//!
//! From the sources of vLLM 0.35.0 (`fs`), SGLang 1.0.1 (`fast_file`, `nixl`) and LMCache 0.5.7 (`fs_native`).

/// The size of a block's KV data. All sizes are in quarters of that.
pub const BLOCK_SIZE: u64 = 4;
/// Tensor-parallel ranks, in the layouts that have several.
const RANKS: u32 = 4;

/// One file of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct File {
    pub block: u64,
    pub part: Part,
}

/// Which of its block's files a file is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Part {
    Whole,
    K,
    V,
    /// The index of sparse attention.
    Index,
    /// The state of the recurrent layers after the block.
    State,
    Rank(u32),
}

impl File {
    pub fn size(self) -> u64 {
        match self.part {
            Part::Whole => BLOCK_SIZE,
            Part::K | Part::V => BLOCK_SIZE / 2,
            Part::Index => BLOCK_SIZE / 4,
            Part::State => BLOCK_SIZE * 4,
            Part::Rank(_) => BLOCK_SIZE / u64::from(RANKS),
        }
    }
}

/// A file, and the rank whose process uses it.
#[derive(Debug, Clone, Copy)]
pub struct Call {
    pub file: File,
    pub rank: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Layout {
    /// The trace as it is: a file for each block, a short last one too. Every block after the first miss is written.
    Trace,
    /// One file a block. Pools of threads load and store.
    Vllm,
    /// One file a block.
    Sglang,
    /// One file a block. Its own LRU ranks a batch from its end.
    Lmcache,
    /// SGLang's `nixl`: a K and a V file.
    KAndV,
    /// SGLang with sparse attention: a smaller index file beside each page.
    Index,
    /// SGLang with recurrent layers: a larger state file at the end of each chunk. A hit ends at a state.
    State,
    /// SGLang with tensor parallelism: each rank has a file of its own.
    Ranks,
    /// SGLang with MLA and tensor parallelism: one rank writes a file, and all read it.
    Mla,
}

impl Layout {
    /// The files that every block needs.
    pub fn parts(self) -> &'static [Part] {
        match self {
            Layout::KAndV => &[Part::K, Part::V],
            Layout::Index => &[Part::Whole, Part::Index],
            Layout::Ranks => &[Part::Rank(0), Part::Rank(1), Part::Rank(2), Part::Rank(3)],
            _ => &[Part::Whole],
        }
    }

    /// The size of the files that every block needs.
    pub fn block_size(self) -> u64 {
        self.parts().iter().map(|&part| File { block: 0, part }.size()).sum()
    }

    /// Whether a put writes a file that exists. Other backends look first, and skip it.
    pub fn overwrites(self) -> bool {
        matches!(self, Layout::Trace | Layout::KAndV)
    }

    /// How many leading blocks an engine can use: those with all their files, up to a state if it needs one.
    pub fn usable(self, blocks: &[u64], has: impl Fn(File) -> bool) -> usize {
        let is_whole = |&&block: &&u64| self.parts().iter().all(|&part| has(File { block, part }));
        let whole = &blocks[..blocks.iter().take_while(is_whole).count()];
        let can_end = |&block: &u64| self != Layout::State || has(File { block, part: Part::State });
        whole.iter().rposition(can_end).map_or(0, |last| last + 1)
    }

    /// The calls that load consecutive blocks.
    pub fn loads(self, blocks: &[u64]) -> Vec<Call> {
        match self {
            Layout::Mla => {
                let on_all_ranks = |call: Call| (0..RANKS).map(move |rank| Call { rank, ..call });
                self.pages(blocks).into_iter().flat_map(on_all_ranks).collect()
            }
            _ => [self.pages(blocks), self.side_files(blocks)].concat(),
        }
    }

    /// The calls that store consecutive blocks.
    pub fn stores(self, blocks: &[u64]) -> Vec<Call> {
        [self.side_files(blocks), self.pages(blocks)].concat()
    }

    fn pages(self, blocks: &[u64]) -> Vec<Call> {
        let parts = self.parts().iter().filter(|part| **part != Part::Index);
        blocks.iter().flat_map(|&block| parts.clone().map(move |&part| call(block, part))).collect()
    }

    fn side_files(self, blocks: &[u64]) -> Vec<Call> {
        match self {
            Layout::Index => blocks.iter().map(|&block| call(block, Part::Index)).collect(),
            Layout::State => blocks.last().map(|&block| call(block, Part::State)).into_iter().collect(),
            _ => Vec::new(),
        }
    }
}

fn call(block: u64, part: Part) -> Call {
    let rank = if let Part::Rank(rank) = part { rank } else { 0 };
    Call { file: File { block, part }, rank }
}
