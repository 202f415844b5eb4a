"""Checks that only this user and root can have written the cache, from which dlc loads libraries.

`src/util/cache.rs` has the same rule.
"""

from __future__ import annotations

import grp
import os
import pwd
import stat
from pathlib import Path

from . import FetchError

_REMEDY = "set XDG_CACHE_HOME to a directory of your own"


def check(path: Path) -> None:
    """Raises `FetchError` if another user can change `path`, or its target if it is a link."""
    if not os.path.lexists(path):
        return
    found = path.stat()
    if not {path.lstat().st_uid, found.st_uid} <= {0, os.geteuid()}:
        raise FetchError(f"{path} belongs to another user, so dlc does not use it: {_REMEDY}")
    is_shared = found.st_mode & stat.S_IWGRP and not _is_trusted_group(found.st_gid)
    if is_shared or found.st_mode & stat.S_IWOTH:
        raise FetchError(
            f"other users can write {path}, so dlc does not use it: {_REMEDY}, or run "
            "`chmod -R go-w` on it if you trust its content"
        )


def check_parents(root: Path) -> None:
    """Raises `FetchError` if `root` is below another user's entry in a public directory."""
    for parent in root.parent.resolve().joinpath(root.name).parents:
        is_foreign = parent.stat().st_uid not in (0, os.geteuid())
        if is_foreign and parent.parent.stat().st_mode & stat.S_IWOTH:
            raise FetchError(f"{parent} belongs to another user, so dlc does not use it: {_REMEDY}")


def check_tree(path: Path) -> None:
    """Raises `FetchError` if another user can change `path`, or anything below it."""
    check(path)
    if path.is_dir():
        for entry in path.iterdir():
            check_tree(entry)


def _is_trusted_group(gid: int) -> bool:
    """Returns whether the group has no users but this process's user and root."""
    if gid == 0:
        return True
    if gid not in (os.getegid(), *os.getgroups()):
        return False
    try:
        group = grp.getgrgid(gid)
    except KeyError:
        # A container runtime gives its process groups that the image does not know.
        return True
    try:
        user = pwd.getpwuid(os.geteuid()).pw_name
    except KeyError:
        return False
    # A user's private group has that user's name, and no other members.
    return {group.gr_name, *group.gr_mem} == {user}
