#!/bin/sh
# Playwright runs this in place of Chromium; see launch.mjs.

# Each window would load the address bar's popups as pages of their own, which takes seconds of CPU time.
# Chromium reads only the last --disable-features, so they are added to Playwright's.
for argument; do
  shift
  case "$argument" in
  --disable-features=*) argument=$argument,WebUIOmniboxPopup,WebUIOmniboxAimPopup ;;
  esac
  set -- "$@" "$argument"
done
exec nsenter --net="$CONSOLE_NETNS" chromium "$@"
