//! The ioctls of the control files that submit a removal and query its state.

#[cfg(test)]
mod header_tests;

use rustix::ioctl::{Opcode, opcode};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::command::{Command, ControlLine};
use super::execute::{find_request_if_visible, remove_all, require_allowed_in_stand_in};
use super::ioctl_argument::{VERSION, read_argument};
use super::permission::{MountRestrictions, Requester};
use super::removals::Removals;
use crate::error::{Result, invalid};
use crate::key::Tenant;
use crate::ledger::{RequestName, RequestState};
use crate::scope::{Generation, Mode, Scope};

pub(super) const IOCTL_TYPE_BYTE: u8 = 0xfc;
const REMOVE_ALL: Opcode = opcode::read_write::<RemoveAll>(IOCTL_TYPE_BYTE, 1);
const QUERY_REMOVAL_IOCTL: Opcode = opcode::read_write::<RemoveAll>(IOCTL_TYPE_BYTE, 2);

const FLAG_LOGICAL_REMOVAL_MODE: u32 = 1;

/// `struct fencefs_remove_all`.
#[derive(Debug, Clone, PartialEq, Eq, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct RemoveAll {
    version: u32,
    scope: u32,
    flags: u32,
    state: u32,
    tenant: [u8; 256],
    generation: u64,
    reserved: u64,
}

/// The parsed argument of an ioctl, with its original form.
#[derive(Debug, Clone, PartialEq, Eq)]
struct RemovalArgument {
    given: RemoveAll,
    scope: Scope,
    mode: Mode,
    generation: Generation,
}

impl RemovalArgument {
    fn parse(bytes: &[u8]) -> Result<RemovalArgument> {
        let given: RemoveAll = read_argument(bytes)?;
        if given.version != VERSION {
            return Err(invalid("the ioctl's argument must be of version 1"));
        }
        let flags = given.flags;
        if flags & !FLAG_LOGICAL_REMOVAL_MODE != 0 || given.reserved != 0 {
            return Err(invalid(
                "the ioctl's argument has unknown flags or a reserved field that is not zero",
            ));
        }
        let mode = if flags & FLAG_LOGICAL_REMOVAL_MODE == 0 { Mode::Physical } else { Mode::Logical };
        let tenant = &given.tenant;
        let end = tenant.iter().position(|b| *b == 0);
        let name = &tenant[..end.ok_or_else(|| invalid("the tenant's name has no terminating NUL"))?];
        let scope = match given.scope {
            0 if !name.is_empty() => return Err(invalid("the global scope takes no tenant name")),
            0 if mode == Mode::Logical => return Err(invalid("a global removal cannot be logical")),
            0 => Scope::Global,
            1 => Scope::Tenant(Tenant::new(name)?),
            other => return Err(invalid(format!("{other} is not a valid scope"))),
        };
        let generation = Generation(given.generation);
        Ok(RemovalArgument { given, scope, mode, generation })
    }

    /// Returns the argument with the generation and the state filled in, to be copied back to the program.
    fn encode_reply(self, generation: Generation, state: RequestState) -> Vec<u8> {
        RemoveAll { state: state as u32, generation: generation.0, ..self.given }.as_bytes().to_vec()
    }
}

#[cfg(any(test, feature = "fuzzing"))]
/// (fuzzing) Returns whether `bytes` parse. If so, asserts that an answer changes neither the scope nor the tenant.
pub(crate) fn fuzz_parse(bytes: &[u8]) -> bool {
    let Ok(call) = RemovalArgument::parse(bytes) else { return false };
    let answer = call.clone().encode_reply(Generation(1), RequestState::Complete);
    let answered = RemovalArgument::parse(&answer).expect("it was made here");
    assert_eq!((answered.scope, answered.mode), (call.scope, call.mode));
    true
}

pub(crate) fn is_removal_ioctl(command: Opcode) -> bool {
    command == REMOVE_ALL || command == QUERY_REMOVAL_IOCTL
}

/// Carries an ioctl out with the checks of its text command. Returns the argument as the program gets it back.
pub(crate) fn execute(
    removals: &Removals,
    asker: &Requester,
    restrictions: MountRestrictions,
    command: Opcode,
    argument: &[u8],
) -> Result<Vec<u8>> {
    let call = RemovalArgument::parse(argument)?;
    let admit = |command| {
        let line = ControlLine::Command(command);
        restrictions.require_allowed(&line)?;
        require_allowed_in_stand_in(removals.store(), asker, &line)
    };
    let request = if command == QUERY_REMOVAL_IOCTL {
        let name = RequestName::Generation(call.generation);
        admit(Command::Query { request: name.clone() })?;
        asker.tenant(call.scope.tenant())?;
        let request =
            find_request_if_visible(removals, asker, &name)?.filter(|request| request.scope == call.scope);
        request.ok_or_else(|| invalid(format!("generation {} belongs to another scope", call.generation)))?
    } else {
        let command = Command::RemoveAll { scope: call.scope.clone(), mode: call.mode, id: None };
        admit(command)?;
        remove_all(removals, asker, &call.scope, call.mode, None)?.request
    };
    Ok(call.encode_reply(request.generation, request.state))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Kind;

    const GENERATION_OFFSET: usize = 272;

    fn argument(words: [u32; 4], tenant: &[u8], generation: u64, reserved: u64) -> Vec<u8> {
        let mut bytes: Vec<u8> = words.iter().flat_map(|w| w.to_ne_bytes()).collect();
        bytes.extend_from_slice(tenant);
        bytes.resize(GENERATION_OFFSET, 0);
        bytes.extend_from_slice(&generation.to_ne_bytes());
        bytes.extend_from_slice(&reserved.to_ne_bytes());
        bytes
    }

    #[test]
    #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
    fn the_commands_are_those_of_the_c_macros() {
        assert_eq!(REMOVE_ALL, 0xc120_fc01);
        assert_eq!(QUERY_REMOVAL_IOCTL, 0xc120_fc02);
    }

    #[test]
    fn an_argument_is_read_and_answered_in_place() {
        let bytes = argument([1, 1, 1, 77], b"a.b", 9, 0);
        let call = RemovalArgument::parse(&bytes).unwrap();
        assert_eq!(call.scope, Scope::Tenant(Tenant::new(b"a.b").unwrap()));
        assert_eq!((call.mode, call.generation), (Mode::Logical, Generation(9)));
        assert_eq!(
            call.encode_reply(Generation(12), RequestState::Failed)[..],
            argument([1, 1, 1, 4], b"a.b", 12, 0)[..]
        );
        let global = RemovalArgument::parse(&argument([1, 0, 0, 0], b"", 0, 0)).unwrap();
        assert_eq!((global.scope.clone(), global.mode), (Scope::Global, Mode::Physical));
        assert_eq!(
            global.encode_reply(Generation(3), RequestState::Complete)[..],
            argument([1, 0, 0, 3], b"", 3, 0)[..]
        );
    }

    #[test]
    fn what_has_no_meaning_is_refused() {
        for (why, bytes) in [
            ("version", argument([2, 0, 0, 0], b"", 0, 0)),
            ("scope", argument([1, 2, 0, 0], b"", 0, 0)),
            ("flags", argument([1, 1, 2, 0], b"a", 0, 0)),
            ("reserved", argument([1, 1, 0, 0], b"a", 0, 1)),
            ("global with a tenant", argument([1, 0, 0, 0], b"a", 0, 0)),
            ("global and logical", argument([1, 0, 1, 0], b"", 0, 0)),
            ("tenant without a name", argument([1, 1, 0, 0], b"", 0, 0)),
            ("a name that is none", argument([1, 1, 0, 0], b".x", 0, 0)),
            ("a name without an end", argument([1, 1, 0, 0], &[b'a'; 256], 0, 0)),
            ("short", argument([1, 0, 0, 0], b"", 0, 0)[1..].to_vec()),
        ] {
            assert_eq!(RemovalArgument::parse(&bytes).unwrap_err().kind(), Kind::Invalid, "{why}");
        }
    }
}
