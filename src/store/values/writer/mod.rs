//! `ValueWriter` stages new values and publishes them. It owns no state: each value's state is in its `Staged`.

mod closed;
mod growth;
mod inherit;
pub mod publish;
pub(in crate::store) mod staged;
mod unnamed;

use std::sync::Arc;

use crate::store::base::Base;
use crate::store::records::Records;
use crate::store::space::allocator::SpaceAllocator;
use crate::store::space::evictor::Evictor;
use crate::store::space::lifetimes::KeyLifetimes;
use crate::store::space::meter::SpaceMeter;
use crate::store::space::quotas::Quotas;
use crate::store::values::editor::ValueEditor;
use crate::store::values::hits::HitCounter;
use crate::store::values::mover::RecordMover;
use crate::store::values::reader::ValueReader;
use crate::store::values::survivors::Survivors;
use crate::store::values::tree::KeyTree;
use crate::store::values::watch::WriteWatch;

/// Stages and publishes values.
pub(crate) struct ValueWriter {
    watch: Arc<WriteWatch>,
    survivors: Arc<Survivors>,
    editor: Arc<ValueEditor>,
    mover: Arc<RecordMover>,
    reader: Arc<ValueReader>,
    hits: Arc<HitCounter>,
    tree: Arc<KeyTree>,
    allocator: Arc<SpaceAllocator>,
    evictor: Arc<Evictor>,
    lifetimes: Arc<KeyLifetimes>,
    meter: Arc<SpaceMeter>,
    quotas: Arc<Quotas>,
    records: Arc<Records>,
    base: Arc<Base>,
}

impl ValueWriter {
    #[expect(clippy::too_many_arguments, reason = "the arguments are the components that this one may call")]
    pub(in crate::store) fn new(
        base: &Arc<Base>,
        records: &Arc<Records>,
        quotas: &Arc<Quotas>,
        meter: &Arc<SpaceMeter>,
        lifetimes: &Arc<KeyLifetimes>,
        evictor: &Arc<Evictor>,
        allocator: &Arc<SpaceAllocator>,
        tree: &Arc<KeyTree>,
        hits: &Arc<HitCounter>,
        reader: &Arc<ValueReader>,
        mover: &Arc<RecordMover>,
        editor: &Arc<ValueEditor>,
        survivors: &Arc<Survivors>,
        watch: &Arc<WriteWatch>,
    ) -> Self {
        ValueWriter {
            watch: Arc::clone(watch),
            survivors: Arc::clone(survivors),
            editor: Arc::clone(editor),
            mover: Arc::clone(mover),
            reader: Arc::clone(reader),
            hits: Arc::clone(hits),
            tree: Arc::clone(tree),
            allocator: Arc::clone(allocator),
            evictor: Arc::clone(evictor),
            lifetimes: Arc::clone(lifetimes),
            meter: Arc::clone(meter),
            quotas: Arc::clone(quotas),
            records: Arc::clone(records),
            base: Arc::clone(base),
        }
    }
}

impl std::fmt::Debug for ValueWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ValueWriter({})", self.base.root.path.display())
    }
}
