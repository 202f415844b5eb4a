#!/bin/sh
# Cargo runs the compiler through this script for the crates of this workspace. It turns optimization
# off for most test executables, which then compile in a fifth of the time. No profile can do that
# without compiling all dependencies again. The programs that the tests start are not affected.

case $CARGO_CRATE_NAME in
# Their tests compute for long.
sim | membership | malformed_images | dlc_raft) exec "$@" ;;
# Its tests compute for long too, but full optimization takes more time than it saves.
dlc_scheduler) level=1 ;;
*) level=0 ;;
esac
case " $* " in
*" --test "*) exec "$@" -C opt-level="$level" -C debug-assertions=off ;;
esac
exec "$@"
