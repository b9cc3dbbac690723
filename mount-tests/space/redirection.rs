//! A command whose output a shell has redirected into a key hears that the value is refused.

use std::fs;

use crate::harness::each_with;

#[test]
fn cat_fails_under_dash_as_under_bash() {
    each_with(
        |b| b.size("4MiB"),
        |m| {
            m.control("quota tenant=default bytes=1MiB").0.unwrap();
            m.shell("mkdir $R/other; echo old | tee $M/key $R/other/key").ok();
            m.shell("head -c 2M /dev/zero > $W/big; head -c 5M /dev/zero > $W/huge").ok();
            for shell in ["bash", "dash"] {
                for (line, cause) in [
                    ("cat $W/big > $M/key", "quota exceeded"),
                    ("cat $W/big > $M/new", "quota exceeded"),
                    ("cat $W/huge > $R/other/key", "No space"),
                ] {
                    let (_, said) = m.shell(&format!("{shell} -ec '{line}; true'")).failed();
                    assert!(said.contains(cause), "{shell}: {line}: {said}");
                }
                assert_eq!(m.shell("ls $M; cat $M/key $R/other/key").ok(), "key\nold\nold\n");
                m.shell(&format!("{shell} -ec 'cat $W/big > $R/other/fits; rm $R/other/fits'")).ok();
            }
            // The command's failed write costs the opener its value.
            let mut opener = m.peer();
            opener.run("import subprocess; fd = os.open(M + '/cut', os.O_WRONLY | os.O_CREAT)");
            opener.run("subprocess.call(['cat', W + '/big'], stdout=fd, stderr=subprocess.DEVNULL)");
            assert_eq!(opener.error("os.close(fd)"), "EDQUOT");
            assert!(!fs::exists(m.key("cut")).unwrap());
        },
    );
}

#[test]
fn cat_fails_under_dash_if_pinned_keys_fill_max_keys() {
    each_with(
        |b| b.arg("--max-keys=1"),
        |m| {
            m.shell("echo old > $M/key; setfattr -n user.fencefs.pin -v 1 $M/key").ok();
            m.shell("dash -ec 'cat $M/key > $M/new; true'").failed_with("No space");
        },
    );
}
