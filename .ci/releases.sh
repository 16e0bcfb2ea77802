# shellcheck shell=sh disable=SC2034
# The commits of earlier releases, for upgrade tests, benchmarks and the API check. Source it in the repository's root.

release_0_1=e1278642
release_0_2=cb8b4488
release_0_3=6a73cdcb
previous_release=e9f973d2

# extract_release COMMIT DIRECTORY: the files get the current time, or Cargo could reuse a build of an earlier commit.
extract_release() {
    if ! git cat-file -e "$1^{commit}"; then
        echo "cannot extract an earlier release: commit $1 is missing; run git fetch --unshallow" >&2
        return 1
    fi
    # Cargo would take the crates of the two trees for the same.
    if git show "$1:Cargo.toml" | grep -qxF "$(grep '^version = ' Cargo.toml)"; then
        echo "cannot extract release $1: this tree has the same version; raise it in Cargo.toml" >&2
        return 1
    fi
    git archive "$1" | tar -x --touch -C "$2"
}
