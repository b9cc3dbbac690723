# Gives the tests of an earlier commit the changelog's steps back, for `scripts/test --compat`. Older programs accept them too.

# A stand-in would answer whenever a busy machine starts slowly.
s/--preset[ =]engines/--options=preset=engines,x-fencefs.no-max-wait/g
s/\.remove\("--options=x-fencefs.max-wait=1s"\)/.append("--options=x-fencefs.no-max-wait")/

# These tests expect the command to start no supervisor.
s/(\$F mount \$S \$R)(; finds options --supervise|; AT=\$S finds|; daemon=)/\1 -o x-fencefs.no-supervise\2/

# A mount of the harness has a supervisor only if the test asks for one, and a quota that does not depend on the other tests.
s/^ *command\.args\(&self\.args\);$/command.arg("--options=size=90%");\nif !format!("{:?}", self.args).contains("preset") { command.arg("--options=x-fencefs.no-supervise"); }\n&/
s/^PRESET = "(--options=.*)"$/PRESET = "\1,size=90%"/
