# shellcheck shell=bash
# Remembers which stages have passed with the current files, so that `--all` can continue after a failure or an interruption.

# It has an empty file for each stage that has passed, in a folder that is named after the hash of the files.
PASSED=build/ci-passed
passed_earlier=()

# Print the hash of the working tree: of all files that git does not ignore, whether or not they are committed.
hash_of_files() (
  folder=$(mktemp -d) || exit
  trap 'rm -rf "$folder"' EXIT
  export GIT_INDEX_FILE=$folder/index
  git read-tree HEAD && git add --all && git write-tree
)

# has_own_seed STAGE
# A chaos run with another seed neither replaces the one with the fixed seed, nor is replaced by it.
has_own_seed() { [[ $1 == chaos* && -n ${CHAOS_SEED:-} ]]; }

# choose_remaining STAGE...
# Set `stages` to those that have not passed yet.
choose_remaining() {
  local files stage
  files=$(hash_of_files)
  stages=()
  for stage; do
    if [[ -n $files && -e $PASSED/$files/$stage ]] && ! has_own_seed "$stage"; then
      passed_earlier+=("$stage")
    else
      stages+=("$stage")
    fi
  done
}

# remember STAGE HASH HAS_PASSED
# A failure cancels an earlier pass. A pass does not count if the files have changed since the stage began.
remember() {
  if [[ -z $2 ]] || has_own_seed "$1"; then
    return
  elif (($3)) && [[ $(hash_of_files) == "$2" ]]; then
    mkdir -p "$PASSED/$2" && touch "$PASSED/$2/$1"
  else
    rm -f "$PASSED/$2/$1"
  fi
}
