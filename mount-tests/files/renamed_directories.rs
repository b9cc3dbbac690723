//! Directories that are renamed with what is in them.

use std::thread;

use crate::harness::{each, each_with};

/// How caches put a directory in place: written beside, then renamed, over an empty one or over none.
#[test]
fn a_directory_is_put_in_place_with_what_is_in_it() {
    each(|m| {
        m.python(
            "import os; M = os.environ['M']; os.chdir(M)
for over in (False, True):
    os.makedirs('tmp.1/sub')
    for name in ('k', 'sub/v'): open('tmp.1/' + name, 'w').write(name)
    if over: os.mkdir('over')
    to = 'over' if over else 'hash'
    os.replace('tmp.1', to)
    assert sorted(os.listdir(to)) == ['k', 'sub'] and not os.path.exists('tmp.1')
    assert open(to + '/sub/v').read() == 'sub/v'",
        )
        .ok();
        m.crash();
        m.shell("[ $(cat $M/hash/k) = k ]; [ $(cat $M/over/sub/v) = sub/v ]; [ ! -e $M/tmp.1 ]").ok();
        m.remount();
        m.shell("[ $(cat $M/hash/k) = k ]; [ $(cat $M/over/sub/v) = sub/v ]; [ ! -e $M/tmp.1 ]").ok();
    });
}

/// Whatever is renamed over whatever else, in one directory and across two: the answer and what is there then are those of the
/// store's filesystem.
#[test]
fn everything_is_renamed_over_everything_as_elsewhere() {
    each(|m| {
        m.python(
            "import ctypes, itertools, os, shutil
libc = ctypes.CDLL(None, use_errno=True)
MAKE = {'none': lambda p: None, 'file': lambda p: open(p, 'w').close(), 'link': lambda p: os.symlink('foo', p),
        'empty': os.mkdir, 'full': lambda p: os.makedirs(p + '/in')}
def outcomes(top):
    for source, target, to, flags in itertools.product(MAKE, MAKE, ('src', 'other'), (0, 1, 2)):
        os.mkdir(top); os.chdir(top); os.mkdir('src'); os.mkdir('other')
        MAKE[source]('src/a'); MAKE[target](to + '/b')
        failed = libc.renameat2(-100, b'src/a', -100, (to + '/b').encode(), flags)
        left = sorted((where, sorted(dirs), sorted(files)) for where, dirs, files in os.walk('.'))
        yield (source, target, to, flags), failed and ctypes.get_errno(), left
        os.chdir('/'); shutil.rmtree(top)
for ours, theirs in zip(outcomes(os.environ['M'] + '/t'), outcomes(os.environ['W'] + '/t')): assert ours == theirs, (ours, theirs)",
        )
        .ok();
    });
}

#[test]
fn a_directory_keeps_its_metadata_under_a_shorter_name() {
    each(|m| {
        let script = "cd $M; long=$(printf %080d 1); mkdir $long; facts() { stat -c %i:%f:%h:%s:%b $1; }
                      before=$(facts $long); mv $long d; [ $(facts d) = $before ]";
        m.shell(script).ok();
    });
}

/// mv copies nothing, so nothing is evicted for a copy.
#[test]
fn mv_of_a_directory_that_fills_most_of_the_quota_loses_nothing() {
    each_with(
        |b| b.size("64MiB"),
        |m| {
            m.shell(
                "mkdir $M/a; for i in $(seq 45); do mkdir $M/a/$i; head -c 1M /dev/urandom > $M/a/$i/v; done
                 (cd $M/a; sha256sum */v) > $W/sums; mv $M/a $M/b; [ $(find $M/b -type f | wc -l) = 45 ]
                 cd $M/b; sha256sum --quiet -c $W/sums; [ ! -e $M/a ]",
            )
            .ok();
        },
    );
}

/// Who has something open in a directory goes on, and what is closed afterwards is under the new name.
#[test]
fn files_that_are_open_in_a_renamed_directory_go_with_it() {
    each(|m| {
        m.python(
            "import os; M = os.environ['M']; os.chdir(M); os.makedirs('a/in')
open('a/old', 'w').write('old'); open('a/edited', 'w').write('one')
reader, editor, new = open('a/old'), open('a/edited', 'r+'), open('a/in/new', 'w')
new.write('new'); here = os.open('a/in', os.O_DIRECTORY)
os.rename('a', 'b')
assert reader.read() == 'old'; editor.write('two'); editor.close(); new.close()
open('late', 'w', opener=lambda name, flags: os.open(name, flags, 0o644, dir_fd=here)).write('late')
found = {name: open('b/' + name).read() for name in ('old', 'edited', 'in/new', 'in/late')}
assert found == {'old': 'old', 'edited': 'two', 'in/new': 'new', 'in/late': 'late'}, found
os.mkdir('a'); assert os.listdir('a') == []",
        )
        .ok();
    });
}

/// A directory goes back and forth while others read in it: each sees all of it under one name, or none.
#[test]
fn readers_see_a_directory_under_one_name() {
    each(|m| {
        m.shell("mkdir $M/a; for i in $(seq 50); do echo $i > $M/a/$i; done").ok();
        thread::scope(|s| {
            let readers = [(); 3].map(|()| {
                s.spawn(|| {
                    m.python(
                        "import os; M = os.environ['M']; seen = set()
while not os.path.exists(M + '/done'):
    for name in 'ab':
        try: found = os.listdir(M + '/' + name)
        except FileNotFoundError: continue
        assert len(found) == 50, found
        try: assert open(M + '/' + name + '/7').read() == '7\\n'
        except FileNotFoundError: pass",
                    )
                    .ok()
                })
            });
            let renamed = m.python(
                "import os; M = os.environ['M']; os.chdir(M)
try:
    for _ in range(50): os.rename('a', 'b'); os.rename('b', 'a')
finally: open('done', 'w').write('1')",
            );
            readers.into_iter().for_each(|reader| drop(reader.join().unwrap()));
            renamed.ok();
        });
        m.shell("[ $(cat $M/a/* | wc -l) = 50 ]").ok();
    });
}

/// Both directories have the same names in them, and more records than follow before the call returns.
#[test]
fn exchanged_directories_keep_their_own_values_and_open_files() {
    each(|m| {
        let check = "for name, was in ('ab', 'ba'):
    assert len(os.listdir(name)) == 91
    for entry in os.listdir(name): assert open(f'{name}/{entry}').read() == was + entry";
        m.python(&format!(
            "import ctypes, os; os.chdir(os.environ['M'])
for name in 'ab':
    os.mkdir(name)
    for n in range(90): open(f'{{name}}/{{n}}', 'w').write(name + str(n))
writers = {{name: open(name + '/open', 'w') for name in 'ab'}}
assert ctypes.CDLL(None).renameat2(-100, b'a', -100, b'b', 2) == 0
assert [open(f'a/{{n}}').read() for n in range(90)] == [f'b{{n}}' for n in range(90)]
for name, file in writers.items(): file.write(name + 'open'); file.close()
{check}"
        ))
        .ok();
        m.crash();
        m.python(&format!("import os; os.chdir(os.environ['M'])\n{check}")).ok();
    });
}

/// The daemon dies while the records follow. `scripts/bulk-cost rename` measures how long the call takes.
#[test]
fn ten_thousand_keys_are_renamed_at_once() {
    crate::harness::once(|m| {
        m.python(
            "import os; M = os.environ['M']; os.chdir(M); os.mkdir('a')
for n in range(10000): os.mknod('a/%d' % n)
os.rename('a', 'b')",
        )
        .ok();
        m.crash();
        m.shell(
            "[ $(ls $M/b | wc -l) = 10000 ]; [ ! -e $M/a ]; mkdir $M/a; echo x > $M/a/1; [ ! -s $M/b/1 ]",
        )
        .ok();
    });
}

/// A working directory is the same one after an exchange and a takeover, or stale if the daemon died during the exchange.
#[test]
#[cfg(feature = "failpoints")]
fn exchanged_directories_are_not_confused_by_the_next_daemon() {
    each_with(
        |b| b.env("FAILPOINTS", "rename.unnoted=1*off->return(kill)").arg("--supervise"),
        |m| {
            let [mut a, mut c, mut mover] = [m.peer(), m.peer(), m.peer()];
            m.shell("cd $M; mkdir a b c d").ok();
            a.run("os.chdir(M + '/a')");
            c.run("os.chdir(M + '/c')");
            mover.run("import ctypes; os.chdir(M); swap = lambda x, y: ctypes.CDLL(None).renameat2(-100, x, -100, y, 2)");
            mover.run("assert swap(b'b', b'a') == 0 and swap(b'c', b'd') == -1");
            a.run("write('k', b'x')");
            let lost = c.error("write('lost', b'x')");
            assert!(["ESTALE", "ENOENT"].contains(&lost.as_str()), "{lost}");
            m.shell("cd $M; [ $(find a b c d -type f) = b/k ]").ok();
        },
    );
}
