#!/bin/sh
# Cargo runs the compiler through this script for the crates of this workspace. It turns optimization
# off for most test executables, which then compile in a fifth of the time. No profile can do that
# without compiling all dependencies again. The programs that the tests start are not affected.

case $CARGO_CRATE_NAME in
# Their tests compute for long.
sim | membership | malformed_images | dlc_image | dlc_model | dlc_raft | dlc_scheduler | dlc_transport) exec "$@" ;;
esac
case " $* " in
*" --test "*) exec "$@" -C opt-level=0 -C debug-assertions=off ;;
esac
exec "$@"
