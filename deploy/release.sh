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

# The version of Cargo.toml.
workspace_version() {
    sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' Cargo.toml
}

if [[ -z ${SOURCE_DATE_EPOCH:-} ]]; then
    SOURCE_DATE_EPOCH=$(git log -1 --format=%ct) ||
        fail "cannot determine the date of the last commit: set SOURCE_DATE_EPOCH to a Unix timestamp"
fi
export SOURCE_DATE_EPOCH
