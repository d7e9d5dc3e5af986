# Runs programs with sudo for `overlayctl node add`. The login's shell loads this file, and has set `work` and `prompt`.
# sudo gets pipes of its own. When it logs a session, it reads ahead on its streams and leaves them non-blocking.

# Passes sudo's output on, and copies one line from descriptor 3 to descriptor 4 for each prompt.
relay() {
    while IFS= read -r said; do
        printf '%s\n' "$said"
        [ "$said" = "$prompt" ] || continue
        IFS= read -r answer <&3 || return
        printf '%s\n' "$answer" >&4
    done
}

with_sudo() {
    { relay <"$work/from-sudo" 4>"$work/to-sudo" & } 3<&0
    sudo -S -p "
$prompt
" "$@" >"$work/from-sudo" <"$work/to-sudo" 2>&1
    code=$?
    wait
    return $code
}

mkfifo "$work/from-sudo" "$work/to-sudo"
