//! The files of `.fencefs` under ordinary tools.

use crate::harness::{Builder, each};
use crate::machine::can_mount;
use crate::removal::Control;

#[test]
fn no_way_of_copying_gives_an_empty_file() {
    each(|m| {
        let mut peer = m.peer();
        for name in ["status", "metrics", "control"] {
            peer.run(&format!("path = R + '/.fencefs/{name}'; fd = os.open(path, os.O_RDONLY)"));
            peer.run("out = os.open(M + '/copy', os.O_WRONLY | os.O_CREAT); pipe = os.pipe()[1]");
            for call in
                ["sendfile(out, fd, None, 9)", "sendfile(pipe, fd, None, 9)", "copy_file_range(fd, out, 9)"]
            {
                assert_eq!(peer.error(&format!("os.{call}")), "EINVAL", "{name}: {call}");
            }
            peer.run("assert os.read(fd, 1) in (b'{', b'#'); os.close(fd); os.close(out)");
            peer.run("shutil.copyfile(path, W + '/copy')");
            peer.run("assert read(W + '/copy').count(b'\\n') == read(path).count(b'\\n') > 0");
        }
        peer.run("f = open(R + '/.fencefs/metrics', 'rb'); assert os.fstat(f.fileno()).st_size == len(f.read()); f.close()");
        m.shell("cd $R/.fencefs; [ \"$(tail -n 1 metrics)\" = \"$(cat metrics | tail -n 1)\" ]").ok();
        m.shell("cp $R/.fencefs/status $M/copy; grep -q storage_id $M/copy").ok();
        m.shell("cp $R/.fencefs/control $W/copy; grep -q ENODATA $W/copy").ok();
    });
}

#[test]
fn a_batch_takes_comments_and_a_failure_names_its_line() {
    if !can_mount() {
        return;
    }
    let m = Builder::new().mount();
    let mut control = Control::open(&m);
    control.send("# limits\n\nquota tenant=default bytes=1M").unwrap();
    assert_eq!(control.line()["quota_bytes"], 1 << 20);
    assert_eq!(control.refused("  # next\nquota bytes\nstatus").1["line"], 5);
}
