# Read by the scripts that make packages, at the top of the repository: the version, and the date of all files, so that the
# same commit gives the same bytes.

fail() {
    echo "error: $*" >&2
    exit 1
}

# need COMMAND:PACKAGE...
need() {
    local tool
    for tool; do
        command -v "${tool%:*}" >/dev/null || fail "${tool%:*} not found: install the ${tool#*:} package"
    done
}

# binary_version PROGRAM: RELEASE or RELEASE+COMMIT. The checkout may have moved to another commit since the build.
binary_version() {
    local printed
    printed=$("$1" --version) && [[ $printed == "godwit "* ]] || fail "$1 does not report a Godwit version"
    echo "${printed#godwit }"
}

# debian_version VERSION: turns RELEASE+COMMIT into RELEASE+gitTIME.COUNT.COMMIT, because hashes have no order. The time comes
# first, as shallow clones and source archives cannot count commits. The count orders commits of the same second, which a
# rebase creates.
debian_version() {
    local commit=${1#*+} time count
    if [[ $1 != *+* ]]; then
        echo "$1"
        return
    fi
    time=$(git log -1 --no-show-signature --format=%ct "$commit" -- 2>/dev/null) || time=$SOURCE_DATE_EPOCH
    count=$(git rev-list --count "$commit" -- 2>/dev/null) || count=0
    echo "${1%%+*}+git$(date -u -d "@$time" +%Y%m%d%H%M%S).$count.$commit"
}

if [[ -z ${SOURCE_DATE_EPOCH:-} ]]; then
    SOURCE_DATE_EPOCH=$(git log -1 --format=%ct) ||
        fail "cannot determine the date of the last commit: set SOURCE_DATE_EPOCH to a Unix timestamp"
fi
export SOURCE_DATE_EPOCH
