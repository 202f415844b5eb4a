"""Checks that only this user and root can have written the cache, from which dlc loads libraries.

`os/cache.rs` has the same rule. The scripts of `make` run this module with the cache's root,
and the entries that they use.
"""

from __future__ import annotations

import grp
import os
import pwd
import stat
import sys
from pathlib import Path

from .. import _links
from . import FetchError

_REMEDY = "set XDG_CACHE_HOME to a directory of your own"


def check(path: Path) -> None:
    """Raises `FetchError` if another user can change `path`, or its target if it is a link."""
    if not os.path.lexists(path):
        return
    found = path.stat()
    if not {path.lstat().st_uid, found.st_uid} <= {0, os.geteuid()}:
        raise FetchError(f"{path} belongs to another user, so dlc does not use it: {_REMEDY}")
    # With an access control list, the group's bits limit the rights of every user that it names.
    is_shared = found.st_mode & stat.S_IWGRP and (
        not _is_trusted_group(found.st_gid) or _has_access_list(path)
    )
    if is_shared or found.st_mode & stat.S_IWOTH:
        raise FetchError(
            f"other users can write {path}, so dlc does not use it: {_REMEDY}, or run "
            "`chmod -R go-w` on it if you trust its content"
        )


def check_root(root: Path) -> None:
    """Raises `FetchError` if another user can change or replace the cache directory `root`."""
    try:
        _links.resolve(root)
    except _links.UntrustedPathError as error:
        raise FetchError(str(error)) from None
    if planted := _links.find_planted(root.parent):
        raise FetchError(f"{planted} belongs to another user, so dlc does not use it: {_REMEDY}")
    check(root)


def check_tree(path: Path) -> None:
    """Raises `FetchError` if another user can change `path`, or anything below it."""
    check(path)
    if path.is_dir():
        for entry in path.iterdir():
            check_tree(entry)


def _has_access_list(path: Path) -> bool:
    try:
        os.getxattr(path, "system.posix_acl_access")
    except OSError:
        return False
    return True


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


if __name__ == "__main__":
    try:
        check_root(Path(sys.argv[1]))
        for name in sys.argv[2:]:
            check(Path(sys.argv[1], name))
    except FetchError as error:
        sys.exit(f"error: {error}")
