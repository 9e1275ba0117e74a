# shellcheck shell=bash
# Runs the steps of CI, records their results, and prints the report at the end.

# The steps of a stage share this limit.
STAGE_MINUTES=45
names=() results=() seconds=() stage_times=() not_run=() failures=() passed=0 failed=0 skipped=0
# How often a step has failed or could not run.
problems=0

start_stage() { stage_began=$SECONDS; }

# end_stage STAGE
end_stage() {
  stage_times+=("$1 $((SECONDS - stage_began)) s")
  unset stage_began
}

# step NAME COMMAND...
# Run the command, show its output, and record its result.
step() {
  local name=$1 log=$work/log began=$SECONDS code
  local limit=$((STAGE_MINUTES * 60 - (SECONDS - ${stage_began:-SECONDS})))
  shift
  declare -F "$1" >/dev/null && set -- bash -c '"$@"' "$name" "$@"
  printf '\n=== %s\n' "$name"
  timeout --kill-after=30 $((limit > 0 ? limit : 1)) "$@" </dev/null 2>&1 | tee "$log"
  code=$?
  ((code)) && problems=$((problems + 1))
  ((code == 124)) && echo "The stage has used up its $STAGE_MINUTES minutes."
  local summary
  while read -r summary; do
    passed=$((passed + $(counted passed "$summary")))
    failed=$((failed + $(counted failed "$summary") + $(counted 'errors?' "$summary")))
    skipped=$((skipped + $(counted skipped "$summary")))
  done < <(grep -E '^=* ?[0-9]+ (passed|failed|skipped|deselected|errors?)\b.* in [0-9.]+s' "$log")
  # For each failed test, keep its heading and the first lines of its error.
  ((code)) && mapfile -t -O "${#failures[@]}" failures < <(awk '/^_+ .* _+$/ { n = 0; print } /^E / && n++ < 4' "$log" | cut -c 1-200)
  names+=("$name") results+=("$code") seconds+=($((SECONDS - began)))
  printf -- '--- %s: %s after %d s\n' "$name" "$( ((code)) && echo "FAILED ($code)" || echo ok)" $((SECONDS - began))
  return "$code"
}

# has TOOLS
# Run `install_TOOLS` unless an earlier stage has, and return whether it has worked.
declare -A installed=()
has() {
  if [[ ! -v installed[$1] ]]; then
    step "install ${1/_/ }" "install_$1"
    installed[$1]=$?
  fi
  ((installed[$1])) && problems=$((problems + 1))
  return "${installed[$1]}"
}

# cannot_run TEXT
# Fail, because this machine lacks something that the stage needs.
cannot_run() {
  not_run+=("$1")
  step "$1" false
}

# is_one_of WORD WORD...
is_one_of() { grep -qxF -e "$1" <(printf '%s\n' "${@:2}"); }

# counted WORD TEXT
# Print the number before the word in pytest's summary line, or 0.
counted() {
  local number
  number=$(grep -oE "[0-9]+ $1\b" <<<"$2" | grep -oE '^[0-9]+' | head -n 1)
  echo "${number:-0}"
}

report() {
  local index bad=0
  printf '\n=== Steps\n'
  for index in "${!names[@]}"; do
    ((results[index])) && bad=$((bad + 1))
    printf '%-7s %5d s  %s\n' "$( ((results[index])) && echo FAILED || echo ok)" "${seconds[index]}" "${names[index]}"
  done
  printf '%d of %d steps failed, %d s\n' "$bad" "${#names[@]}" "$SECONDS"
  ((${#failures[@]})) && printf '\n=== FAILED TESTS\n' && printf '%s\n' "${failures[@]:0:40}"
  printf '\n=== Stages\n'
  printf '%s\n' "${stage_times[@]}"
  ((${#passed_earlier[@]})) && echo "passed earlier with the same files: ${passed_earlier[*]}"
  printf '\n=== NOT RUN\n'
  ((${#not_run[@]})) && printf '%s\n' "${not_run[@]}" || echo "nothing"
  # These counts include only tests. If another step has failed, such as the linter, the exit code shows that.
  printf '\n%d passed, %d failed, %d skipped\n' "$passed" "$failed" "$skipped"
  exit $((bad > 0))
}
