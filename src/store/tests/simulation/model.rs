//! The oracle: a map of paths, and what each operation does to it when the disk and the quotas allow it.

use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;

use super::steps::{Op, Path};
use crate::error::Kind;
use crate::format::record::MAX_XATTR_BYTES;
use crate::key::MAX_KEY_BYTES;
use crate::os::RenameHow;
use crate::store::names::tenants::tenant_limits::TenantLimits;

pub(super) const TENANTS: [&str; 3] = ["default", "a", "b"];
/// A time to live that is longer than any run, so that a value expires only if a step backdates it.
pub(super) const TTL_SECONDS: u64 = 1_000_000;
/// The time that [`Op::Wait`] lets pass. A whole run takes less than half of it.
pub(super) const PERIOD_SECONDS: u32 = 1000;

#[derive(Clone, PartialEq, Eq, Default)]
pub(super) struct Value {
    pub(super) bytes: Rc<Vec<u8>>,
    pub(super) pinned: bool,
    /// For how many more [`Op::Wait`] steps the value is protected from eviction and expiry.
    pub(super) retained: u32,
    pub(super) has_ttl: bool,
    pub(super) is_aged: bool,
}

impl Value {
    /// Whether it must be neither evicted nor expired.
    pub(super) fn is_protected(&self) -> bool {
        self.pinned || self.retained > 0
    }

    /// Takes over the protection of the value that this one replaces.
    pub(super) fn inherit(&mut self, old: Option<&Value>) {
        let Some(old) = old else { return };
        self.pinned |= old.pinned;
        self.retained = if self.pinned { 0 } else { self.retained.max(old.retained) };
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Value { bytes, pinned, retained, has_ttl, is_aged } = self;
        let start = bytes[..bytes.len().min(6)].escape_ascii();
        write!(
            f,
            "{} bytes \"{start}\", pinned {pinned}, retained {retained}, own TTL {has_ttl}, aged {is_aged}",
            bytes.len()
        )
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Entry {
    Dir,
    Link(Vec<u8>),
    Value(Value),
}

pub(super) type Tree = BTreeMap<Path, Entry>;

#[derive(Clone, Default)]
pub(super) struct Model {
    pub(super) tree: Tree,
    pub(super) limits: BTreeMap<&'static str, TenantLimits>,
}

/// The result that the store must give for an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Answer {
    Done,
    Refused(Kind),
    /// Either result is correct: which one occurs depends on the filesystem, or on the space in use.
    DoneOrRefused(Kind),
}

impl Model {
    pub(super) fn value(&self, path: &Path) -> Option<&Value> {
        match self.tree.get(path) {
            Some(Entry::Value(value)) => Some(value),
            _ => None,
        }
    }

    pub(super) fn is_dir(&self, path: &Path) -> bool {
        self.tree.get(path) == Some(&Entry::Dir)
    }

    pub(super) fn limits_of(&self, tenant: &str) -> TenantLimits {
        self.limits.get(tenant).copied().unwrap_or_default()
    }

    pub(super) fn is_expired(&self, path: &Path) -> bool {
        let tenant_has_ttl = self.limits_of(path.tenant).ttl_seconds.is_some();
        self.value(path).is_some_and(|v| v.is_aged && !v.is_protected() && (v.has_ttl || tenant_has_ttl))
    }

    pub(super) fn within(&self, dir: &Path) -> impl Iterator<Item = &Path> {
        self.tree.keys().filter(move |path| path.is_within(dir))
    }

    fn is_empty(&self, dir: &Path) -> bool {
        self.within(dir).count() == 1
    }

    /// Applies an operation to the model, unless the store must refuse it, and returns the expected result. Returns
    /// `None` if the kernel would reject the operation before it reached the store.
    pub(super) fn apply(&mut self, op: &Op) -> Option<Answer> {
        let done = match op {
            Op::Put { path, data, pinned } => {
                let mut value = Value { bytes: data.bytes().into(), pinned: *pinned, ..Value::default() };
                value.inherit(self.value(path));
                self.create(path, Entry::Value(value))?
            }
            Op::MakeDir(path) => self.create(path, Entry::Dir)?,
            Op::MakeLink(path, target) => self.create(path, Entry::Link(target.bytes()))?,
            Op::Open { path, .. } => self.is_dir(&path.parent()).then(|| fits(path))?,
            Op::OpenUnnamed { dir, .. } => self.is_dir(dir).then(|| fits(&dir.join("")))?,
            Op::Name { path, .. } => self.is_dir(&path.parent()).then(|| fits(path))?,
            Op::Hold { path, .. } | Op::FailFile(path) if self.value(path)?.is_aged => return None,
            Op::Get(path) => self.change(path, |_| ())?,
            Op::Edit { path, .. } | Op::Truncate { path, .. } if self.is_expired(path) => return None,
            Op::Edit { data, .. } if data.length == 0 => return None,
            Op::Edit { path, offset, data } => self.rewrite(path, |bytes| {
                bytes.resize(bytes.len().max(offset + data.length), 0);
                bytes[*offset..][..data.length].copy_from_slice(&data.bytes());
            })?,
            Op::Truncate { path, length } => self.rewrite(path, |bytes| bytes.resize(*length, 0))?,
            Op::Pin(path, pinned) => {
                self.change(path, |value| (value.pinned, value.retained) = (*pinned, 0))?
            }
            Op::Retain(path, 0) => self.change(path, |value| value.retained = 0)?,
            Op::Retain(path, _) if self.is_expired(path) => return Some(Answer::Refused(Kind::NotFound)),
            Op::Retain(path, periods) => {
                let was_protected = self.value(path)?.is_protected();
                _ = self.change(path, |value| {
                    value.retained = if value.pinned { 0 } else { value.retained.max(*periods) }
                });
                return Some(if was_protected {
                    Answer::Done
                } else {
                    Answer::DoneOrRefused(Kind::TenantQuota)
                });
            }
            Op::Wait => {
                for entry in self.tree.values_mut() {
                    if let Entry::Value(value) = entry {
                        value.retained = value.retained.saturating_sub(1);
                    }
                }
                Ok(())
            }
            Op::SetTtl(path, has_ttl) => self.change(path, |value| value.has_ttl = *has_ttl)?,
            Op::Age(path) => self.change(path, |value| value.is_aged = true)?,
            Op::Supersede(path) => {
                self.value(path)?;
                return self.apply(&Op::Unlink(path.clone()));
            }
            Op::Unlink(path) | Op::RemoveDir(path) => {
                self.is_dir(&path.parent()).then(|| self.delete(path, matches!(op, Op::RemoveDir(_))))?
            }
            Op::Rename { from, to, how } => return self.rename(from, to, *how),
            Op::MakeTenant(tenant) => {
                self.tree.insert(Path::top(tenant), Entry::Dir).map_or(Ok(()), |_| Err(Kind::Exists))
            }
            Op::RemoveTenant("default") => Err(Kind::NotPermitted),
            Op::RemoveTenant(tenant) => {
                self.delete(&Path::top(tenant), true).map(|()| _ = self.limits.remove(tenant))
            }
            Op::SetLimits(tenant, limits) => {
                self.tree.get(&Path::top(tenant))?;
                self.limits.insert(tenant, *limits);
                return Some(Answer::DoneOrRefused(Kind::Invalid));
            }
            Op::Remove { tenant, .. } => {
                self.tree.get(&Path::top(tenant.unwrap_or("default")))?;
                self.tree.retain(|path, _| path.key.is_empty() || tenant.is_some_and(|t| t != path.tenant));
                Ok(())
            }
            _ => Ok(()),
        };
        Some(done.map_or_else(Answer::Refused, |()| Answer::Done))
    }

    fn create(&mut self, path: &Path, entry: Entry) -> Option<Result<(), Kind>> {
        self.is_dir(&path.parent()).then(|| {
            fits(path)?;
            match (self.tree.get(path), &entry) {
                (Some(Entry::Dir), Entry::Value(_)) => return Err(Kind::IsDirectory),
                (Some(_), Entry::Dir | Entry::Link(_)) => return Err(Kind::Exists),
                _ => self.tree.insert(path.clone(), entry),
            };
            Ok(())
        })
    }

    fn change(&mut self, path: &Path, change: impl FnOnce(&mut Value)) -> Option<Result<(), Kind>> {
        let Some(Entry::Value(value)) = self.tree.get_mut(path) else { return None };
        change(value);
        Some(Ok(()))
    }

    fn rewrite(&mut self, path: &Path, change: impl FnOnce(&mut Vec<u8>)) -> Option<Result<(), Kind>> {
        self.change(path, |value| {
            change(Rc::make_mut(&mut value.bytes));
            value.is_aged = false;
        })
    }

    fn delete(&mut self, path: &Path, as_dir: bool) -> Result<(), Kind> {
        match (self.tree.get(path).ok_or(Kind::NotFound)?, as_dir) {
            (Entry::Dir, false) => return Err(Kind::IsDirectory),
            (Entry::Dir, true) if !self.is_empty(path) => return Err(Kind::NotEmpty),
            (Entry::Link(_) | Entry::Value(_), true) => return Err(Kind::NotDirectory),
            _ => self.tree.remove(path),
        };
        Ok(())
    }

    fn rename(&mut self, from: &Path, to: &Path, how: RenameHow) -> Option<Answer> {
        let is_nested =
            from != to && (to.is_within(from) || how == RenameHow::Exchange && from.is_within(to));
        if is_nested || !self.is_dir(&from.parent()) || !self.is_dir(&to.parent()) {
            return None;
        }
        if let Err(kind) = self.may_rename(from, to, how) {
            return Some(Answer::Refused(kind));
        }
        // A rename writes both keys into the record's attribute, which holds about 4,000 bytes on ext4.
        let is_too_long = from.key.len() + to.key.len() + 60 > MAX_XATTR_BYTES;
        let answer = match how {
            _ if !is_too_long => Answer::Done,
            _ if self.is_dir(from) || self.is_dir(to) => Answer::DoneOrRefused(Kind::CrossTenant),
            RenameHow::Exchange => Answer::DoneOrRefused(Kind::NameTooLong),
            _ => Answer::Done,
        };
        let mut moved = self.take(from, to);
        if how == RenameHow::Exchange {
            moved.extend(self.take(to, from));
        } else if let Some(Entry::Value(value)) = moved.get_mut(to) {
            value.inherit(self.value(to));
        }
        self.tree.extend(moved);
        Some(answer)
    }

    fn may_rename(&self, from: &Path, to: &Path, how: RenameHow) -> Result<(), Kind> {
        let is_dir = *self.tree.get(from).ok_or(Kind::NotFound)? == Entry::Dir;
        if from.tenant != to.tenant {
            return Err(Kind::CrossTenant);
        }
        fits(to)?;
        let all_fit =
            |from: &Path, to: &Path| self.within(from).try_for_each(|path| fits(&moved(path, from, to)));
        match (self.tree.get(to), how) {
            (Some(_), RenameHow::NoReplace) if from == to => Err(Kind::Exists),
            _ if from == to => Ok(()),
            (None, RenameHow::Exchange) => Err(Kind::NotFound),
            (Some(_), RenameHow::Exchange) => all_fit(from, to).and(all_fit(to, from)),
            (Some(Entry::Dir), _) if !is_dir => Err(Kind::IsDirectory),
            (Some(Entry::Dir), _) if !self.is_empty(to) => Err(Kind::NotEmpty),
            (Some(Entry::Link(_) | Entry::Value(_)), _) if is_dir => Err(Kind::NotDirectory),
            (Some(_), RenameHow::NoReplace) => Err(Kind::Exists),
            (Some(Entry::Value(old)), _) if old.pinned && self.value(from).is_none() => {
                Err(Kind::NotPermitted)
            }
            _ => all_fit(from, to),
        }
    }

    /// Removes `from` and everything below it from the model's tree, and returns those entries with their paths renamed
    /// from `from` to `to`.
    fn take(&mut self, from: &Path, to: &Path) -> Tree {
        let (taken, left): (Tree, Tree) =
            std::mem::take(&mut self.tree).into_iter().partition(|(path, _)| path.is_within(from));
        self.tree = left;
        taken.into_iter().map(|(path, entry)| (moved(&path, from, to), entry)).collect()
    }
}

fn moved(path: &Path, from: &Path, to: &Path) -> Path {
    Path { tenant: to.tenant, key: format!("{}{}", to.key, &path.key[from.key.len()..]) }
}

fn fits(path: &Path) -> Result<(), Kind> {
    if path.key.len() > MAX_KEY_BYTES { Err(Kind::NameTooLong) } else { Ok(()) }
}
