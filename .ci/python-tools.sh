# shellcheck shell=bash
# Sourced from the repository's root. Installs .ci/requirements.txt below target/ and sets $tools to that environment.
tools=$(realpath -m "${FENCEFS_PYTHON_TOOLS:-${CARGO_TARGET_DIR:-target}/python-tools}")
if ! cmp -s .ci/requirements.txt "$tools/requirements.txt"; then
    if ! python3 -c 'import ensurepip' 2>/dev/null; then
        { [ "$(id -u)" = 0 ] && timeout 300 apt-get update -qq &&
            DEBIAN_FRONTEND=noninteractive timeout 600 apt-get install -y -qq --no-install-recommends python3-venv >/dev/null; } ||
            { echo "Python's venv module is missing: install the package python3-venv" >&2 && exit 1; }
    fi
    # A venv keeps the path of its interpreter, and the link that scripts/test puts in PATH is temporary.
    "$(python3 -c 'import os, sys; print(os.path.realpath(sys.executable))')" -m venv "$tools"
    "$tools/bin/pip" install --quiet --disable-pip-version-check -r .ci/requirements.txt
    cp .ci/requirements.txt "$tools/"
fi
