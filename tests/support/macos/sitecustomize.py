"""Makes Python on Linux resemble Python on macOS. Put this directory into PYTHONPATH; child processes inherit it.

It removes the names that only Linux has, hides /proc, and imitates the calls of macOS that replace them. It shows that
the fallbacks work together. It cannot show that macOS behaves as its headers and manual pages say.
"""

import errno
import fcntl
import os
import resource
import select
import signal
import socket
import stat
import struct
import sys
from typing import Any

LINUX_NAMES = {
    os: "pidfd_open P_PIDFD waitid memfd_create fdatasync O_PATH O_TMPFILE O_DIRECT pipe2 eventfd splice "
    "copy_file_range posix_fadvise posix_fallocate sched_getaffinity sched_setaffinity getresuid setresuid "
    "getxattr setxattr listxattr unshare setns",
    signal: "pidfd_send_signal sigtimedwait sigwaitinfo",
    socket: "SO_PEERCRED SO_PASSCRED SOCK_NONBLOCK SOCK_CLOEXEC MSG_CMSG_CLOEXEC TCP_KEEPIDLE TCP_USER_TIMEOUT",
    select: "epoll",
    fcntl: "F_SETPIPE_SZ F_GETPIPE_SZ",
    resource: "prlimit",
}
LINUX_FUNCTIONS = {"prctl", "syscall", "memfd_create", "mallopt", "setns"}
SUN_PATH_BYTES = 104
SOL_LOCAL = 0
LOCAL_PEERCRED = 1
LOCAL_PEERPID = 2
F_FULLFSYNC = 51
SO_PEERCRED = socket.SO_PEERCRED
TCP_KEEPIDLE = socket.TCP_KEEPIDLE

linux_fchmod = os.fchmod
linux_fcntl = fcntl.fcntl
linux_getsockopt = socket.socket.getsockopt
linux_stat = os.stat


def hide_proc(path: object) -> None:
    if isinstance(path, str | bytes | os.PathLike) and f"{os.fsdecode(path)}/".startswith("/proc/"):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def on_audit_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir", "os.scandir"):
        hide_proc(arguments[0])
    elif event == "ctypes.dlsym" and arguments[1] in LINUX_FUNCTIONS:
        raise AttributeError(f"symbol not found: {arguments[1]}")
    elif event in ("socket.bind", "socket.connect") and isinstance(arguments[1], str | bytes):
        hide_proc(arguments[1])
        if len(os.fsencode(arguments[1])) >= SUN_PATH_BYTES:
            raise OSError("AF_UNIX path too long")


def macos_stat(path: Any, **options: Any) -> os.stat_result:
    hide_proc(path)
    return linux_stat(path, **options)


def macos_fchmod(descriptor: int, mode: int) -> None:
    if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
    linux_fchmod(descriptor, mode)


def macos_fcntl(descriptor: Any, command: int, *arguments: Any) -> Any:
    if command == F_FULLFSYNC:
        os.fsync(descriptor)
        return 0
    return linux_fcntl(descriptor, command, *arguments)


def macos_getsockopt(connection: socket.socket, level: int, option: int, *size: int) -> Any:
    if level != SOL_LOCAL or connection.family != socket.AF_UNIX:
        return linux_getsockopt(connection, level, option, *size)
    pid, uid, gid = struct.unpack("iII", linux_getsockopt(connection, socket.SOL_SOCKET, SO_PEERCRED, 12))
    xucred = struct.pack("IIh2xI60x", 0, uid, 1, gid)
    return pid if option == LOCAL_PEERPID else xucred[: size[0]]


for module, names in LINUX_NAMES.items():
    for name in names.split():
        vars(module).pop(name, None)
for functions in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
    functions.add(macos_stat)
vars(os).update(stat=macos_stat, fchmod=macos_fchmod, process_cpu_count=os.cpu_count)
vars(fcntl).update(F_FULLFSYNC=F_FULLFSYNC, fcntl=macos_fcntl)
vars(socket).update(LOCAL_PEERCRED=LOCAL_PEERCRED, TCP_KEEPALIVE=TCP_KEEPIDLE)
socket.socket.getsockopt = macos_getsockopt  # type: ignore[method-assign,assignment]
sys.addaudithook(on_audit_event)
