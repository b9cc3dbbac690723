//! A redirection's file that is opened again as `/dev/stdout`: the key ends as a plain file does.

use crate::harness::{Mount, each, each_with};

/// Each writes to the key `k`.
const SCRIPTS: [&str; 11] = [
    "sh -c 'echo new > /dev/stdout' > k",
    "sh -c 'echo new >> /dev/stderr' 2> k",
    "sh -c 'echo a; echo b >> /dev/stdout; echo c >> /dev/stdout' > k",
    "sh -c 'for i in long 2 3 4; do echo $i > /dev/stdout; done' > k",
    "sh -c 'for i in long 2 3 4; do sh -c \"echo $i > /dev/stdout\"; done' > k",
    "sh -c 'echo a > /dev/stdout; echo b > /dev/stdout; echo longer' > k",
    "sh -c 'echo a; echo b > /dev/stdout; echo c; echo d > /dev/stdout; echo e' >> k",
    "echo new | tee /dev/stderr 2> k > /dev/null",
    "exec 3> k; echo a >&3; echo b >> /dev/fd/3; echo cc > /dev/fd/3; echo d >> /dev/fd/3; exec 3>&-",
    "t=$(mktemp -p .); exec 3> $t 4< $t; rm $t; echo a >> /dev/fd/3; cat <&4 > k",
    // The job writes once its parent has ended, and `cat` waits for it.
    "{ sh -c '(while kill -0 $$; do :; done; echo a >> /dev/stdout; echo b >> /dev/stdout) 2> /dev/null &' 5>&1 > k; } | cat",
];

fn ends_as_a_plain_file(m: &mut Mount) {
    for before in ["rm -f k", ": > k", "echo old > k", "seq 1000 > k"] {
        for script in SCRIPTS {
            let both = format!("for d in $M $W; do (cd $d; {before}; {script}); done; cmp $M/k $W/k");
            m.shell(&both).ok();
        }
    }
}

#[test]
fn a_reopened_descriptor_writes_the_same_value() {
    for checksums in ["--checksum=off", "--checksum=on"] {
        each_with(|builder| builder.arg(checksums), ends_as_a_plain_file);
    }
}

/// A child of the writer is asked for its path, and gets a value of its own as anybody does.
#[test]
fn an_open_by_name_beside_it_begins_another_value() {
    each(|m| {
        let mut writer = m.peer();
        writer.run("write(M + '/k', b'old'); fd = os.open(M + '/k', os.O_WRONLY | os.O_TRUNC); os.write(fd, b'first')");
        writer.run("subprocess.check_call(['sh', '-c', 'printf 2nd > $0', M + '/k'])");
        assert_eq!(m.peer().text("read(M + '/k')"), "2nd");
        writer.run("os.close(fd)");
        assert_eq!(m.peer().text("read(M + '/k')"), "first");
    });
}

#[test]
fn an_unlinked_overwrite_is_reopened_as_itself() {
    each(|m| {
        let mut a = m.peer();
        a.run("write(M + '/k', b'old'); old = os.open(M + '/k', os.O_RDWR); fd = os.open(M + '/k', os.O_WRONLY | os.O_TRUNC)");
        a.run("os.write(fd, b'new'); os.unlink(M + '/k'); os.write(os.open(f'/dev/fd/{fd}', os.O_WRONLY | os.O_APPEND), b'er')");
        assert_eq!(a.text("os.pread(old, 99, 0)"), "old");
    });
}

/// The writer stays on the inode of the empty value, and the reader gets the new one.
#[test]
fn a_reader_sees_each_write_to_a_renamed_overwrite_at_once() {
    each(|m| {
        m.peer().run(
            "for round in range(30):
    write(M + '/t', b''); fd = os.open(M + '/t', os.O_WRONLY | os.O_TRUNC); os.write(fd, b'aa'); os.rename(M + '/t', M + '/k')
    reader = os.open(M + '/k', os.O_RDONLY); assert os.pread(reader, 9, 0) == b'aa'
    os.pwrite(fd, b'bb', 1); assert (os.pread(reader, 9, 0), os.fstat(reader).st_size) == (b'abb', 3)
    os.close(reader); os.close(fd)",
        );
    });
}
