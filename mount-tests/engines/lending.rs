//! Look-ups in batches, and lent descriptors: what they serve, what they count, and what their holders cannot do.

use std::time::Duration;

use rustix::thread::CapabilitySet;

use crate::daemon::supervise::hand_on;
use crate::harness::{Builder, Mount, can_mount, fencefs, has_program, wait_until};
use crate::machine::{can_hand_over, can_mount_with, has_linux};
use crate::peer::Peer;
use crate::removal::Control;
use crate::space::full_disk::on_filesystem;

const CALLS: &str = include_str!("lending.py");

fn client(m: &Mount) -> Peer {
    let mut peer = m.peer();
    peer.run(CALLS);
    peer
}

/// A mount that lends, if this machine allows one. tmpfs has idmapped mounts from Linux 6.3.
fn lending(builder: Builder) -> Option<Mount> {
    (can_mount_with(CapabilitySet::DAC_READ_SEARCH | CapabilitySet::LEASE) && has_linux(6, 3))
        .then(|| builder.mount())
}

#[test]
fn a_batch_finds_what_paths_find_and_counts_as_they_do() {
    let Some(m) = lending(Builder::new()) else { return };
    let mut a = client(&m);
    a.run("write(M + '/k', b'value'); os.mkdir(M + '/d'); os.symlink('k', M + '/link'); write(M + '/old', b'v')");
    a.run("os.setxattr(M + '/old', 'user.fencefs.ttl', b'1')\nwhile os.path.exists(M + '/old'): time.sleep(0.05)");
    a.run("staged = os.open(M + '/staged', os.O_CREAT | os.O_WRONLY); channel = Channel(M); channel.read(['k'])");
    let counts = || ["hits", "misses"].map(|name| m.status_number(name));
    let [hits, misses] = counts();
    a.run("assert look_up(M, ['k', 'none', 'old', 'd', 'link', 'staged', '.fencefs']) == [0] + 2 * ['ENOENT'] + 4 * ['EAGAIN']");
    assert_eq!(counts(), [hits, misses + 2]);
    a.run("assert channel.read(['k', 'none', 'old', 'k', 'link', 'k']) == [b'value', 'ENOENT', 'ENOENT', b'value', 'EAGAIN', 'EAGAIN']");
    a.run("assert look_up(M, ['none']) == ['ENOENT'] and not os.path.exists(M + '/none')");
    assert_eq!(counts(), [hits + 2, misses + 2], "a miss counts once");
    a.run("write(M + '/none', b''); os.unlink(M + '/none'); look_up(M, ['none'])");
    assert_eq!(counts()[1], misses + 3, "and again after the key has come and gone");
    a.run("assert [outcome(look_up, *call) for call in [(M, ['d/k']), (M + '/k', ['k']), (R, ['default'])]] == ['EINVAL', 'ENOTDIR', 'EPERM']");
    a.run("os.close(staged)");
    assert!(m.control("remove-all tenant=default").1["ok"] == true);
    a.run("assert look_up(M, ['k']) == channel.read(['k']) == ['ENOENT']");
}

#[test]
fn after_a_crash_a_value_is_lent_only_once_an_open_has_verified_it() {
    let Some(mut m) = lending(Builder::new().arg("--checksum").arg("on")) else { return };
    let mut a = client(&m);
    a.run("write(M + '/k', b'v'); write(M + '/damaged', b'v')");
    m.umount();
    m.set_arg("--checksum", "off");
    m.mount();
    std::fs::write(m.record_of("damaged"), b"x").unwrap();
    m.crash();
    a.run("channel = Channel(M); assert channel.read(['k']) == channel.read(['damaged']) == ['EAGAIN']");
    assert_eq!(m.status()["tenants"][0]["refused_loans"]["unverified"], 2);
    a.run("assert read(M + '/k') == b'v' and channel.read(['k']) == [b'v']");
    a.run("assert [outcome(read, M + '/damaged')] == channel.read(['damaged']) == ['ENOENT']");
}

#[test]
fn a_hoard_counts_after_a_reload_that_follows_its_removal_at_once() {
    if !can_hand_over() {
        return;
    }
    let Some(mut m) = lending(Builder::new()) else { return };
    let mut a = client(&m);
    a.run("for number in range(2000): write(f'{M}/{number}', b'v' * 4096)");
    m.remount();
    a.run("channel = Channel(M); hoard = [channel.borrow([str(number)]) for number in range(0, 2000, 10)]");
    Control::open(&m).remove("tenant=default");
    hand_on(&m);
    assert_eq!(m.status_number("unlinked_bytes"), 200 * 4096);
}

#[test]
fn a_borrower_needs_the_permissions_of_an_open() {
    let Some(m) = lending(Builder::new()) else { return };
    let mut a = client(&m);
    a.run("os.chmod(os.path.dirname(R), 0o755); os.chmod(M, 0o755); os.mkdir(M + '/closed', 0o744)");
    a.run("for name in ['open', 'private', 'denied', 'closed/k']: write(f'{M}/{name}', b'v')");
    a.run("os.chmod(M + '/private', 0o600); os.chown(M + '/private', 1234, 1234)");
    a.run("os.chmod(M + '/denied', 0o604); os.chown(M + '/denied', 0, 1234)");
    a.run("becomes(1234); channel = Channel(M)");
    a.run("assert [channel.read([name]) for name in ['open', 'private', 'denied']] == [[b'v'], ['EAGAIN'], ['EAGAIN']]");
    a.run(
        "assert outcome(channel.read, ['k'], 'closed') == outcome(look_up, M + '/closed', ['k']) == 'EACCES'",
    );
}

#[test]
fn the_status_and_doctor_say_why_values_were_not_lent() {
    let Some(m) = lending(Builder::new()) else { return };
    let mut a = client(&m);
    let said_by = |command: &str| fencefs([command.as_ref(), m.mnt.as_os_str()]).stdout;
    a.run("write(M + '/open', b'v'); os.umask(0o077); write(M + '/private', b'v'); channel = Channel(M)");
    a.run("assert channel.read(['open']) == [b'v']");
    assert!(said_by("doctor").contains("ok       lending  on"));
    a.run("assert channel.read(['private']) == ['EAGAIN']");
    assert_eq!(m.status()["tenants"][0]["refused_loans"]["private"], 1);
    assert!(said_by("status").contains("gets of default: the value was stored without read permission"));
    let said = said_by("doctor");
    assert!(said.contains("warning  lending") && said.contains("umask 022"), "{said}");
}

#[test]
fn a_loan_that_is_also_open_by_its_path_counts_after_a_crash() {
    let Some(mut m) = lending(Builder::new().shipped(false).arg("--passthrough").arg("off")) else { return };
    let mut a = client(&m);
    a.run("write(M + '/k', b'v' * (1 << 20))");
    m.remount();
    a.run("(held,) = Channel(M).borrow(['k']); opened = os.open(M + '/k', os.O_RDONLY); os.unlink(M + '/k')");
    let (list, patience) = (m.store.join("open-files"), Duration::from_secs(60));
    assert!(wait_until(patience, || std::fs::read_to_string(&list).is_ok_and(|text| text.contains("lent"))));
    m.crash();
    assert_eq!(m.status_number("unlinked_bytes") >> 20, 1);
    a.run("os.close(held)");
    assert!(wait_until(patience, || m.status_number("unlinked_bytes") == 0));
}

#[test]
fn a_borrowed_prompt_is_evicted_from_its_end() {
    let Some(mut m) = lending(Builder::new().evict("lru-chain").size("64MiB")) else { return };
    let mut a = client(&m);
    a.run("for name in 'abcdefgh': write(f'{M}/{name}', b'v' * (1 << 20))");
    // Values that were just closed would be evicted last.
    m.remount();
    a.run("assert Channel(M).read(list('cgae')) == 4 * [b'v' * (1 << 20)]");
    assert!(m.control("evict to=4").1["ok"] == true);
    a.run("assert sorted(os.listdir(M)) == ['c', 'g'], os.listdir(M)");
}

#[test]
fn channels_are_limited_and_hold_up_neither_a_reload_nor_an_unmount() {
    if !can_hand_over() {
        return;
    }
    let Some(mut m) = lending(Builder::new()) else { return };
    let mut a = client(&m);
    a.run("write(M + '/k', b'v'); channel = Channel(M); (held,) = channel.borrow(['k'])");
    a.run("assert outcome(channel.socket.send, b'x') == 'EPIPE'");
    a.run("unread = [outcome(ask, M, BORROW, ['k'], channel.number) for _ in range(40)]");
    a.run("assert unread[0] == 'ok' and unread[-1] == 'EAGAIN', unread");
    hand_on(&m);
    a.run("assert outcome(channel.read, ['k']) == 'ENOTCONN' and Channel(M).read(['k']) == [b'v']");
    a.run("os.mkdir(R + '/other'); kept = Channel(R + '/other')");
    a.run("assert any(outcome(new_channel, M) == 'EBUSY' for _ in range(500))");
    a.run("second = Channel(R + '/other')");
    m.shell("umount --internal-only $R").ok();
    m.wait_for_exit();
    a.run("assert os.read(held, 9) == b'v'");
}

#[test]
fn a_tenant_can_leave_only_512_descriptors_unread() {
    let Some(mut m) = lending(Builder::new()) else { return };
    let mut a = client(&m);
    a.run("os.mkdir(R + '/other'); write(M + '/k', b'v'); write(R + '/other/k', b'v')");
    m.remount();
    a.run("def leave(channel, count): return outcome(ask, M, BORROW, count * ['k'], channel.number)");
    a.run("first, *others, last = [Channel(M) for _ in range(9)]");
    a.run("assert [leave(first, 64), leave(first, 1)] == ['ok', 'EAGAIN']");
    a.run("assert [leave(channel, 64) for channel in others] == 7 * ['ok']");
    a.run("first.socket.shutdown(socket.SHUT_RD)");
    a.run("assert leave(Channel(M), 1) == 'EAGAIN' and Channel(R + '/other').read(['k']) == [b'v']");
    a.run("first.socket.close(); assert last.read(['k']) == [b'v']");
}

#[test]
fn an_option_turns_lending_off_and_the_status_and_doctor_say_so() {
    let Some(mut m) = lending(Builder::new()) else { return };
    let says = |m: &Mount, text: &str| fencefs(["doctor".as_ref(), m.mnt.as_os_str()]).stdout.contains(text);
    assert!(m.status()["lending"] == true && says(&m, "gets bypass the daemon"), "{}", m.status());
    m.umount();
    m = Builder::new().arg("--no-lending").mount();
    assert!(m.status()["lending"] == false && says(&m, "the mount has --no-lending"));
    client(&m)
        .run("assert outcome(Channel, M) in ('EOPNOTSUPP', 'ENOTSUP') and look_up(M, ['k']) == ['ENOENT']");
}

/// Tries each power that a descriptor of a record could give. The arguments are the mountpoint, the store's disk, and the command
/// that reloads the mount.
const HOLDER: &str = r#"
import ctypes, json, mmap, subprocess, sys, time
mount, disk, reload = sys.argv[1:]
tenant, libc, MIB, OWNER = mount + '/default', ctypes.CDLL(None, use_errno=True), 1 << 20, 1234
with open('/proc/sys/kernel/random/boot_id') as boot: MAPPED = 1 << 31 | int(boot.read(8), 16) >> 2
DOCKER, DAC_READ_SEARCH, LEASE = 0xa80425fb, 1 << 2, 1 << 28
def checked(result):
    if result < 0: raise OSError(ctypes.get_errno(), '')
def put(key):
    with open(f'{tenant}/{key}', 'wb') as file: file.write(b'v' * MIB); os.fsync(file.fileno())
    os.chown(f'{tenant}/{key}', OWNER, OWNER)
def in_child(uid, capabilities, work):
    if not (child := os.fork()):
        try:
            os.setgid(uid); os.setuid(uid)
            checked(libc.capset(struct.pack('2I', 0x20080522, 0), struct.pack('6I', capabilities, capabilities, 0, 0, 0, 0)))
            work(); os._exit(0)
        except BaseException: sys.excepthook(*sys.exc_info()); os._exit(1)
    assert os.waitpid(child, 0)[1] == 0, (uid, capabilities)
def by_handle(fd):
    handle = ctypes.create_string_buffer(struct.pack('I', 128), 136)
    checked(libc.name_to_handle_at(fd, b'', handle, ctypes.byref(ctypes.c_int()), 0x1000))
    checked(libc.open_by_handle_at(fd, handle, 0))
def has_no_power():
    (fd,) = Channel(tenant).borrow(['k'])
    path = f'/proc/self/fd/{fd}'
    assert os.read(fd, 2 * MIB) == b'v' * MIB
    powers = {
        'write': lambda: os.write(fd, b'x'), 'reopen': lambda: os.open(path, os.O_RDWR), 'truncate': lambda: os.truncate(path, 0),
        'map': lambda: mmap.mmap(fd, 4096), 'grow': lambda: os.posix_fallocate(fd, MIB, MIB),
        'chmod': lambda: os.fchmod(fd, 0o666), 'chown': lambda: os.fchown(fd, OWNER, -1), 'utime': lambda: os.utime(fd),
        'setxattr': lambda: os.setxattr(fd, 'user.note', b'1'), 'removexattr': lambda: os.removexattr(fd, 'user.fencefs'),
        'chattr': lambda: fcntl.ioctl(fd, 0x40086602, struct.pack('i', struct.unpack('i', fcntl.ioctl(fd, 0x80086601, bytes(4)))[0] | 0x40)),
        'link': lambda: checked(libc.linkat(-100, path.encode(), -100, f'{disk}/open/link'.encode(), 0x400)),
        'lease': lambda: fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_RDLCK),
        'delegation': lambda: fcntl.fcntl(fd, 1040, struct.pack('IHH', 0, fcntl.F_RDLCK, 0)),
        'parent': lambda: os.open('..', os.O_PATH, dir_fd=fd), 'handle': lambda: by_handle(fd),
    }
    assert [name for name, power in powers.items() if outcome(power) == 'ok'] == []
def is_refused(): assert outcome(Channel, tenant) == outcome(channel.read, ['k']) == 'EPERM'

os.mkdir(disk + '/open'); os.chmod(disk + '/open', 0o777); put('k')
channel = Channel(tenant)
outcome(os.getxattr, mount, 'user.fencefs.at_rest')
for uid, capabilities in [(OWNER, 0), (0, DOCKER), (MAPPED, 0)]: in_child(uid, capabilities, has_no_power)
for capability in [DAC_READ_SEARCH, LEASE]: in_child(0, DOCKER | capability, is_refused)
# The one user who would own a lent record cannot be given one, and its own records are not lent.
assert outcome(os.chown, tenant + '/k', MAPPED, -1) == 'EINVAL'
os.chown(tenant + '/k', 4294967293, -1); os.chown(tenant + '/k', OWNER, -1); os.chmod(tenant, 0o777)
def creates():
    with open(tenant + '/mapped', 'wb') as file: file.write(b'v'); os.fsync(file.fileno())
in_child(MAPPED, 0, creates)

def status():
    with open(mount + '/.fencefs/status') as file: return json.load(file)
def until(condition, what):
    deadline = time.monotonic() + 60
    while not (outcome(status) == 'ok' and condition()):
        assert time.monotonic() < deadline, (what, status())
        time.sleep(0.02)
def counts(values): return status()['tenants'][0]['open_bytes'] // MIB == status()['unlinked_bytes'] // MIB == values
def listed():
    with open(disk + '/store/open-files') as file: return len(json.load(file)['lent'])
assert channel.read(['mapped']) == ['EAGAIN']
os.chown(tenant + '/mapped', OWNER, -1)
until(lambda: channel.read(['mapped']) == [b'v'], 'the last close')
os.unlink(tenant + '/mapped')
keys = ['k', 'unlinked', 'replaced', 'returned', 'removed']
for key in keys[1:]: put(key)
until(lambda: 'EAGAIN' not in channel.read(keys), 'the last close')
lent = dict(zip(keys, channel.borrow(keys)))
os.close(lent.pop('returned'))
# Such a descriptor keeps the space too, and no lease sees it.
held = [os.open(f'/proc/self/fd/{fd}', os.O_PATH) for fd in lent.values()]
for fd in lent.values(): os.close(fd)
for key in ['unlinked', 'returned']: os.unlink(f'{tenant}/{key}')
until(lambda: counts(1), 'an unlink')
subprocess.run(reload, shell=True, check=True)
put('replaced')
until(lambda: counts(2) and outcome(listed) == 'ok' and listed() == 2, 'an overwrite after a reload')
with open(disk + '/store/lock') as lock: os.kill(int(lock.read()), 9)
until(lambda: outcome(os.setxattr, tenant + '/removed', 'user.fencefs.pin', b'1') == 'ok', 'the next daemon')
def control(line):
    with open(mount + '/.fencefs/control', 'w') as file: file.write(line + '\n')
control('evict to=0')
until(lambda: counts(3), 'an eviction after a crash')
control('remove-all tenant=default')
until(lambda: counts(4), 'a removal')
for fd in held: os.close(fd)
until(lambda: counts(0), 'the close')
"#;

fn a_holder_gets_no_new_power(mkfs: &str) {
    if !can_mount() || !has_linux(5, 15) {
        return;
    }
    if !has_program(mkfs.split(' ').next().unwrap()) {
        return eprintln!("skipped: no {mkfs}");
    }
    let m = Builder::new().longer_by(Duration::from_secs(90)).prepare();
    std::fs::write(m.scratch.join("holder.py"), [CALLS, HOLDER].concat()).unwrap();
    let script = "chmod 755 $W/.. $D; python3 $W/holder.py $W/mnt $W/disk \"$F mount $S $W/mnt --preset engines --no-max-wait --reload\"
                  $F status --check $W/mnt";
    on_filesystem(&m, "320M", mkfs, "--preset engines --no-max-wait", script);
}

#[test]
fn a_holder_gets_no_new_power_on_ext4() {
    a_holder_gets_no_new_power("mkfs.ext4 -qF");
}

#[test]
fn a_holder_gets_no_new_power_on_xfs() {
    a_holder_gets_no_new_power("mkfs.xfs -q");
}

#[test]
fn a_holder_gets_no_new_power_on_btrfs() {
    a_holder_gets_no_new_power("mkfs.btrfs -q");
}
