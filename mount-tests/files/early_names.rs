//! Who finds a new file by its name while it is written, and what becomes of it.

use crate::harness::each;

#[test]
fn a_new_file_is_listed_for_its_maker() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run("os.mkdir(M + '/d'); os.chdir(M + '/d'); write('1', b''); write('2', b'')");
        b.run("os.chdir(M + '/d'); assert sorted(os.listdir('.')) == ['1', '2']");
        a.run("f = os.open('s.lock', os.O_CREAT | os.O_RDWR); os.write(f, b'half'); write('3', b'')");
        for _ in 0..3 {
            a.run("assert sorted(os.listdir('.')) == ['1', '2', '3', 's.lock']");
            a.run("assert [e.stat().st_size for e in os.scandir('.') if e.name == 's.lock'] == [4]");
            b.run("assert sorted(os.listdir('.')) == ['1', '2', '3'] and not os.path.exists('s.lock')");
        }
        a.run("os.close(f)");
        for peer in [&mut a, &mut b] {
            peer.run("assert sorted(os.listdir('.')) == ['1', '2', '3', 's.lock']");
        }
        a.run("f = open('given up', 'w'); assert len(os.listdir('.')) == 5; os.unlink('given up')");
        a.run("assert len(os.listdir('.')) == 4; f.close(); assert len(os.listdir('.')) == 4");
    });
}

/// A cleaner cannot see a key that is being created, so it must not take the directory away from its writer.
#[test]
fn a_directory_stays_while_others_create_in_it() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run("os.mkdir(M + '/d'); write(M + '/d/k', b'v'); f = open(M + '/d/log', 'w'); f.write('x'); f.flush()");
        assert_eq!(b.error("shutil.rmtree(M + '/d')"), "ENOTEMPTY");
        a.run("f.close()");
        assert_eq!(b.text("' '.join(os.listdir(M + '/d'))"), "log");
        // Its maker has seen it.
        a.run("g = open(M + '/d/own', 'w'); os.unlink(M + '/d/log')");
        assert_eq!(a.error("os.rmdir(M + '/d')"), "ENOTEMPTY");
        a.run(
            "with tempfile.TemporaryDirectory(dir=M) as d: h = open(d + '/h', 'w'); h.write('x'); h.flush()",
        );
        a.run("assert os.listdir(M) == ['d']");
    });
}

#[test]
fn a_directory_does_not_replace_a_file_that_is_being_created() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        a.run("f = open(M + '/f', 'w'); f.write('value'); f.flush()");
        assert_eq!(b.error("os.mkdir(M + '/d'); os.rename(M + '/d', M + '/f')"), "ENOTDIR");
        a.run("f.close()");
        assert_eq!(b.text("read(M + '/f')"), "value");
    });
}

/// It is there for all, and nobody takes it for a value.
#[test]
fn a_lock_that_is_held_open_is_there_for_everybody() {
    each(|m| {
        let (mut a, mut b) = (m.peer(), m.peer());
        let create = "os.open(M + '/lock', os.O_CREAT | os.O_EXCL | os.O_WRONLY)";
        for _ in 0..3 {
            a.run(&format!("fd = {create}"));
            assert_eq!(
                b.run("os.path.exists(M + '/lock'), os.listdir(M)"),
                serde_json::json!([true, ["lock"]])
            );
            assert_eq!(b.error(create), "EEXIST");
            assert_eq!(b.error("read(M + '/lock')"), "ENOENT");
            a.run("os.write(fd, b'half a')");
            assert_eq!(b.run("os.path.exists(M + '/lock'), os.listdir(M)"), serde_json::json!([false, []]));
            assert_eq!(b.error("read(M + '/lock')"), "ENOENT");
            assert_eq!(b.error(create), "EEXIST");
            a.run("os.write(fd, b' value'); os.close(fd)");
            assert_eq!(b.text("read(M + '/lock')"), "half a value");
            b.run("os.unlink(M + '/lock')");
        }
        a.run(&format!("fd = {create}"));
        b.run("os.unlink(M + '/lock'); assert not os.path.exists(M + '/lock')");
        a.run("os.write(fd, b'x'); os.close(fd); assert os.listdir(M) == []");
    });
}

#[test]
fn a_temporary_file_is_there_for_the_program_that_is_given_its_name() {
    each(|m| {
        let mut other = m.peer();
        let mut a = m.peer();
        a.run("f = tempfile.NamedTemporaryFile(dir=M); f.write(b'hi'); f.flush()");
        a.run("out = lambda *args, **how: subprocess.run(args, capture_output=True, **how).stdout");
        a.run("assert out('cat', f.name) == b'hi'");
        a.run("f.write(b' there'); f.flush(); assert out('sh', '-c', 'cat ' + f.name + '; true') == b'hi there'");
        // Who is not given it finds nothing, a child neither.
        let asks = "import os; print(os.path.exists(input()))";
        a.run(&format!("assert out(sys.executable, '-c', '{asks}', input=f.name.encode()) == b'False\\n'"));
        let name = a.text("f.name");
        assert_eq!(other.error(&format!("read('{name}')")), "ENOENT");
        a.run("os.fsync(f.fileno())");
        assert_eq!(other.text(&format!("read('{name}')")), "hi there");
        a.run("f.close(); assert os.listdir(M) == []");
        a.run("fd, name = tempfile.mkstemp(dir=M); os.write(fd, b'moved'); subprocess.check_call(['mv', name, M + '/k'])");
        assert_eq!(other.text("read(M + '/k')"), "moved");
        // An ordinary value is no temporary file.
        a.run("f = open(M + '/half', 'w'); f.write('part'); f.flush(); assert out('cat', f.name) == b''");
    });
}
