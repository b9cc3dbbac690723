//! A clock that was set back. The tests give a stopped store the times that a clock eight hours ahead would have left.

use super::on_a_host;
use crate::harness::has_program;

#[test]
fn synced_values_survive_a_power_loss_after_the_clock_was_set_back() {
    if !has_program("debugfs") {
        return;
    }
    on_a_host(
        r#"horizon() { getfattr --absolute-names --only-values -n user.fencefs.horizon $S/data; }
           set_horizon() { setfattr -n user.fencefs.horizon -v "$1" $S/data; }
           lose_power() {
               local killed=$(cat $S/lock); kill -9 $killed; tail -s 0.02 --pid $killed -f /dev/null; umount -l $R
               set_horizon "$(horizon | cut -d ' ' -f 1) another life"; $F mount $S $R
           }
           $F mount $S $R; for key in 1 2 3; do echo old > $M/$key; done; $F umount $R
           ahead=$(($(date +%s) + 8 * 3600)); set_horizon "$((ahead + 1)).$(horizon | cut -d . -f 2-)"
           find $S/data/t -type f -printf "sif <%i> crtime @$ahead\n" > changes
           timeout 60 sh -c 'until umount disk; do sleep 0.1; done'; debugfs -w -f changes img; mount -o loop img disk
           $F mount $S $R; echo new > $M/4; sync $M; lose_power; [ $(cat $M/{1,2,3,4} | wc -l) = 4 ]
           for _ in $(seq 600); do if [ $(horizon | cut -d . -f 1) -le $(date +%s) ]; then break; fi; sleep 0.1; done
           [ $(horizon | cut -d . -f 1) -le $(date +%s) ]
           lose_power; [ $(cat $M/{1,2,3,4} | wc -l) = 4 ]; $F umount $R; $F fsck $S"#,
    );
}
