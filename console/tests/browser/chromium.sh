#!/bin/sh
# Playwright runs this in place of Chromium; see launch.mjs.
exec nsenter --net="$CONSOLE_NETNS" chromium "$@"
