//! Histories of the write path's model (`src/fuse/writes/model.rs`), replayed on a mount: they test the model's kernel and its daemon.
//!
//! A line of `histories.txt` is `passthrough | keys before | steps | keys after`. A step is `process Call=outcome`, and a key is its
//! data, a letter a write, and the bits of its attributes.

use crate::harness::{each, is_linux_at_least};
use crate::machine::can_see_kills;

/// One process. It runs the calls that it reads from its socket.
const WORKER: &str = r#"
# Hundreds of these start, so they import only what is built into the interpreter.
import _thread, errno, posix as os, sys
FLAGS = {'put': os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 'append': os.O_WRONLY | os.O_CREAT | os.O_APPEND,
         'exclusive': os.O_WRONLY | os.O_CREAT | os.O_EXCL, 'path': os.O_PATH, 'read': os.O_RDONLY}
def serve(top, sockets, me, fd):
    def call(name, key=None, flags=None):
        nonlocal me, fd
        if name == 'Open': fd = os.open(f'{top}/d/{key}', FLAGS[flags])
        elif name == 'Tmpfile': fd = os.open(f'{top}/d', os.O_WRONLY | os.O_TMPFILE)
        elif name == 'Link': os.link(f'/proc/self/fd/{fd}', f'{top}/d/{key}', src_dir_fd=fd)
        elif name == 'Write': os.write(fd, b'%d' % me * 1000)
        elif name == 'Read': return os.pread(fd, 9000, 0)[::1000].decode()
        elif name == 'Fstat': os.fstat(fd)
        elif name == 'Mark': os.setxattr(fd, f'user.{me}', b'1')
        elif name == 'CloseDuplicate': os.close(os.dup(fd))
        elif name == 'Close': closed, fd = fd, -1; os.close(closed)
        elif name == 'Unlink': os.unlink(f'{top}/d/{key}')
        elif name == 'UnlinkByKey': os.setgid(1503); os.setuid(1503); os.unlink(f'{top}/.fencefs/by-key/d%2F{key}')
        elif name == 'Pid': return str(os.getpid())
        elif name == 'Fork':
            if not os.fork(): serve(top, sockets, me + 1, fd)
        elif name == 'Spawn': _thread.start_new_thread(serve, (top, sockets, me + 1, -1))
    while words := os.read(sockets[me], 99).decode().split():
        try: outcome = call(*words) or ''
        except OSError as e: outcome = errno.errorcode[e.errno]
        os.write(sockets[me], b'=' + outcome.encode())
    os._exit(0)
"#;

/// `replay` returns how a history differs from the mount, if it does. A first process is started, and never forked, as the model's are.
const DRIVER: &str = r#"
import re, select, socket
def control(line):
    with open(R + '/.fencefs/control', 'r+b', 0) as f: f.write(line.encode() + b'\n'); f.read(1 << 16)
def keys():
    def show(path):
        if not os.path.exists(path): return '-'
        return read(path)[::1000].decode() + '+%d' % sum(1 << int(name[5:]) for name in os.listxattr(path))
    return ' '.join(show(f'{M}/d/{key}') for key in (0, 1))
def replay(before, steps, after):
    shutil.rmtree(M + '/d', ignore_errors=True); os.makedirs(M + '/d', exist_ok=True); os.chmod(M + '/d', 0o1777)
    for key, value in enumerate(before.split()):
        if value != '-': write(f'{M}/d/{key}', b'o' * 1000)
    ours, theirs = zip(*(socket.socketpair() for _ in range(3)))
    sockets, exits = [s.fileno() for s in theirs], {}
    start = lambda me: subprocess.Popen([sys.executable, '-IS', '-c', f'{WORKER}\nserve{M, sockets, me, -1}'], pass_fds=sockets)
    started = [start(me) for me in range(3) if f'{me} ' in steps.replace(', ', '') and not (me == 1 and re.search('Fork|Spawn', steps))]
    def ask(me, words):
        ours[me].send(' '.join(words).encode())
        return ours[me].recv(99).decode()[1:]
    def exit_of(me):
        if me not in exits: exits[me] = os.pidfd_open(int(ask(me, ['Pid'])))
        return exits[me]
    may_be_releasing = False
    try:
        for step in steps.split('; '):
            (me, *words), wanted = re.findall(r'[-\w]+', step.split('=')[0]), step.split('=')[1]
            got = ''
            # In these histories a RELEASE ends before the next call. The mount makes only calls that name a key wait for it.
            if may_be_releasing and words[0] in ('Write', 'Mark', 'Read'):
                at_rest()
                may_be_releasing = False
            may_be_releasing |= words[0] in ('Close', 'Kill')
            if words[0] == 'Kill':
                signal.pidfd_send_signal(exit_of(int(words[1])), int(words[2])); select.select([exits[int(words[1])]], [], [])
            elif words[0] == 'Evict':
                # A key is in use until its RELEASE has been handled.
                at_rest(); control('evict to=0'); at_rest()
                got = ''.join('-k'[os.path.exists(f'{M}/d/{key}')] for key in (0, 1))
            elif words[0] == 'Remove':
                control('remove-all tenant=default'); os.makedirs(M + '/d', exist_ok=True)
            else:
                exit_of(int(me)); got = ask(int(me), words)
                if words[0] == 'Fork': exit_of(int(me) + 1)
            if wanted not in (got, '?'): return f'{step}, but got {got!r}'
        return '' if keys() == after else f'the keys are {keys()}'
    finally:
        for s in ours + theirs: s.close()
        for fd in exits.values(): select.select([fd], [], []); os.close(fd)
        for process in started: process.wait()
"#;

#[test]
fn a_mount_does_what_the_model_does() {
    if !can_see_kills() {
        return;
    }
    each(|m| {
        m.shell("chmod 755 $R $W $W/..; chmod 777 $M").ok();
        let passthrough = if m.status()["passthrough"] == true { "on" } else { "off" };
        let mut driver = m.peer();
        driver.run(&format!("WORKER = {WORKER:?}"));
        driver.run(DRIVER);
        let mut replayed = 0;
        for line in include_str!("histories.txt").lines() {
            let [mode, before, steps, after] = line.split(" | ").collect::<Vec<_>>()[..] else {
                panic!("{line}")
            };
            if (mode == "any" || mode == passthrough)
                && (is_linux_at_least(6, 1) || !steps.contains("Tmpfile"))
            {
                assert_eq!(driver.text(&format!("replay({before:?}, {steps:?}, {after:?})")), "", "{line}");
                replayed += 1;
            }
        }
        assert!(replayed > 40, "only {replayed} histories");
    });
}
