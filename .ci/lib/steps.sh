# shellcheck shell=bash
# Runs the steps of CI, records their results, and prints the report at the end.

STEP_MINUTES=35
names=() results=() seconds=() not_run=() expired=() passed=0 failed=0 skipped=0

# step NAME COMMAND...
# Run the command, show its output, and record its result. Skip it if it has passed in an earlier run of --all.
step() {
  local name=$1 log=$work/log began=$SECONDS code
  shift
  if has_passed "$name"; then
    names+=("$name (in an earlier run)") results+=(0) seconds+=(0)
    mapfile -t -O "${#expired[@]}" expired < <(sed -n "s|^EXPIRED $name: |$name: |p" "$record")
    return
  fi
  declare -F "$1" >/dev/null && set -- bash -c '"$@"' "$name" "$@"
  printf '\n=== %s\n' "$name"
  timeout --kill-after=30 "${STEP_MINUTES}m" "$@" </dev/null 2>&1 | tee "$log"
  code=$?
  local summary
  while read -r summary; do
    passed=$((passed + $(counted passed "$summary")))
    failed=$((failed + $(counted failed "$summary") + $(counted 'errors?' "$summary")))
    skipped=$((skipped + $(counted skipped "$summary")))
  done < <(grep -E '^=* ?[0-9]+ (passed|failed|skipped|deselected|errors?)\b.* in [0-9.]+s' "$log")
  mapfile -t -O "${#expired[@]}" expired < <(sed -n "s|^EXPIRED |$name: |p" "$log")
  names+=("$name") results+=("$code") seconds+=($((SECONDS - began)))
  printf -- '--- %s: %s after %d s\n' "$name" "$( ((code)) && echo "FAILED ($code)" || echo ok)" $((SECONDS - began))
  ((code)) || { echo "$name" && sed -n "s|^EXPIRED |&$name: |p" "$log"; } >>"$record"
  return "$code"
}

has_passed() { grep -qsxF "$1" "$record"; }

# Like `step`, but never skipped, because later steps depend on it.
prepare() { record=/dev/null step "$@"; }

# in_background COMMAND...
# Start the command now. To get its result, call `step NAME wait_for_background` later.
in_background() {
  rm -f "$work/background.code"
  # The command must time out before the step that waits for it does.
  { timeout --kill-after=30 "$((STEP_MINUTES - 1))m" "$@"; echo $? >"$work/background.code"; } </dev/null >"$work/background.log" 2>&1 &
}

wait_for_background() {
  until [[ -s $work/background.code ]]; do sleep 1; done
  cat "$work/background.log"
  return "$(<"$work/background.code")"
}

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
  printf '\n=== WAITS THAT RAN OUT\n'
  ((${#expired[@]})) && printf '%s\n' "${expired[@]}" || echo "none"
  printf '\n=== NOT RUN\n'
  ((${#not_run[@]})) && printf '%s\n' "${not_run[@]}" || echo "nothing"
  # These counts include only tests. If another step has failed, such as the linter, the exit code shows that.
  printf '\n%d passed, %d failed, %d skipped\n' "$passed" "$failed" "$skipped"
  exit $((bad > 0))
}
