# Puts the tools that tests/install-tools has installed on the PATH. Source this file in Bash from
# the repository root to run tests by hand.

target="$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}")"
tools="$target/tools"
# One Python environment per version of Python and of the requirements.
venv="$target/python/$(cat .python-version tests/python/requirements.txt | sha256sum | cut --characters=1-16)"

export CARGO_TARGET_DIR="$target"
export ALLUVIUM="${ALLUVIUM:-$target/debug/alluvium}"
export PATH="$venv/bin:$PATH:$tools"
for marker in "$tools"/*/complete; do
    if [ -e "$marker" ]; then PATH="${marker%/complete}/bin:$PATH"; fi
done
