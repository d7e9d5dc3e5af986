#!/bin/sh
# The page `/` of web and api: its own name, and the answer of the service that it calls.

if [ -n "$FAIL_EVERY" ]; then
    read -r count </dev/shm/count
    echo $((count + 1)) >/dev/shm/count
    if [ $(((count + 1) % FAIL_EVERY)) = 0 ]; then
        printf 'Status: 503 Service Unavailable\r\n\r\n'
        exit
    fi
fi
printf 'Content-Type: text/plain\r\n\r\n'
echo "$NAME > $(wget -qO- --header "x-canary: ${HTTP_X_CANARY:-0}" "$NEXT" 2>&1)"
