# shellcheck shell=bash
# What every shell script of the mount tests begins with. shell.rs runs the scripts.

# refused PATTERN COMMAND...: the command must fail, and print a line that matches the extended pattern.
# A command with a redirection goes through eval.
refused() {
    local said
    if said=$("${@:2}" 2>&1); then
        echo "should have failed with '$1': ${*:2}" >&2
        exit 1
    fi
    if grep -Eq -- "$1" <<< "$said"; then return 0; fi
    echo "should have failed with '$1', but said '$said': ${*:2}" >&2
    exit 1
}

# no_match ARGUMENT...: grep must read all its input and select no line.
no_match() {
    local status=0
    grep "$@" >&2 || status=$?
    if [ $status = 1 ]; then return 0; fi
    echo "should have found nothing: grep $*" >&2
    exit 1
}

# at_rest MOUNTPOINT: waits as Mount::wait_for_rest does.
at_rest() {
    local said
    if said=$(getfattr -n user.fencefs.at_rest "$1" 2>&1); then return 0; fi
    grep -q 'No such attribute' <<< "$said"
    sleep 2
}

export -f refused no_match

# A subshell's failure ends no script if it is in an argument or in the background, so it is written down.
# A count of zero is no failure, and neither is a pipe whose reader has seen enough.
note_failure() {
    if [[ $- != *e* && $BASH_SUBSHELL = 0 ]]; then return 0; fi
    case "$1 $2" in '1 grep -c'* | '141 '*) return 0 ;; esac
    echo "status $1: $2" >> "$FAILURES"
}

command_not_found_handle() {
    echo "command not found: $1" >> "$FAILURES"
    return 127
}

set -E
trap 'note_failure "$?" "$BASH_COMMAND"' ERR
