"""The calls that differ between operating systems, and between builds of Python. No other module makes them.

Each function detects its feature. Without the feature, it uses a fallback or raises UnsupportedPlatformError; its
docstring says which. The name of the operating system is not enough: conda-forge and uv build Python for old C
libraries, so it lacks calls that the kernel has.

The code for macOS follows Apple's headers and manual pages. It is tested on a simulation, and has not run on a Mac.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import functools
import os
import resource
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from sixfold import errors

if TYPE_CHECKING:
    import subprocess

SOCKET_PATH_BYTES_MAX = 100
"""Longest path that is used as the address of a Unix socket. `sun_path` has 104 bytes on macOS and 108 on Linux."""

BOOT_TIME_CLOCK: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""The clock that counts from the start of the machine, including suspend. On macOS, CLOCK_MONOTONIC does that."""

_PARENT_POLL_S = 0.2
_DESCRIPTORS_MAX = 65536
_MACOS_OPEN_MAX = 10240
_OPEN_FILES_VARIABLE = "SIXFOLD_INHERITED_OPEN_FILES"
"""Set by Sixfold: the limit of open files before Sixfold raised it."""

# From Linux's prctl.h, unistd.h, memfd.h and fs.h, and glibc's malloc.h.
_PR_SET_PDEATHSIG = 1
_PR_SET_DUMPABLE = 4
_PR_SET_CHILD_SUBREAPER = 36
_PR_GET_CHILD_SUBREAPER = 37
_SYS_PIDFD_SEND_SIGNAL = 424
_SYS_PIDFD_OPEN = 434
_MFD_CLOEXEC = 1
_FICLONE = 0x40049409
_M_ARENA_MAX = -8
_UCRED = struct.Struct("iII")
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_DIAG_REQUEST = struct.Struct("=IHH8x BB2xi 2s2s16s16s4xq")
"""`nlmsghdr` with length, type and flags; `inet_diag_req_v2` with family, protocol, states, ports, addresses, cookie."""
_DIAG_RESPONSE = struct.Struct("=4xH10x xB62xII")
"""`nlmsghdr` with the type; `inet_diag_msg` with state, uid and inode."""
_TCP_LISTEN = 10
"""Process, user and group."""

# From macOS's sys/un.h and sys/ucred.h.
_SOL_LOCAL = 0
_LOCAL_PEERPID = 2
_XUCRED_VERSION = 0
_XUCRED = struct.Struct("IIh16I")
"""Version, user, number of groups, and groups."""


class UnsupportedPlatformError(errors.PermanentError):
    """The operating system lacks a feature that has no fallback."""


def _needs_linux_error(purpose: str, feature: str) -> UnsupportedPlatformError:
    return UnsupportedPlatformError(
        f"{purpose} needs Linux with {feature}, which this system lacks; run Sixfold on Linux, or in its container image"
    )


@functools.cache
def _load_libc_function(name: str) -> Callable[..., int] | None:
    """Returns a function of the C library, or None if it has none. The function raises OSError if its result is -1."""
    try:
        import ctypes  # slow to import, and missing in a Python that was built without libffi

        function = getattr(ctypes.CDLL(None, use_errno=True), name)
    except ImportError, OSError, AttributeError:
        return None

    def call(*arguments: object) -> int:
        # prctl and syscall are variadic, and read each argument as a long.
        result: int = function(*(ctypes.c_long(value) if isinstance(value, int) else value for value in arguments))
        if result == -1:
            code = ctypes.get_errno()
            raise OSError(code, os.strerror(code))
        return result

    return call


def _require_libc_function(name: str, purpose: str) -> Callable[..., int]:
    if (function := _load_libc_function(name)) is None:
        raise _needs_linux_error(purpose, f"{name}(2)")
    return function


def sync_file(descriptor: int) -> None:
    """Writes an open file or directory to stable storage. Raises OSError.

    On macOS, fsync(2) leaves the data in the drive's cache, so this uses F_FULLFSYNC where the file system has it.
    """
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            # After an I/O error, fsync could succeed although the data is lost.
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
                raise
        else:
            return
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Like `sync_file`, but may leave out metadata that is not needed to read the file, as fdatasync(2) does."""
    if hasattr(os, "fdatasync") and not hasattr(fcntl, "F_FULLFSYNC"):
        os.fdatasync(descriptor)
    else:
        sync_file(descriptor)


def is_deleted(descriptor: int) -> bool:
    """Whether an open file has no name any more. Raises OSError.

    It avoids fstat(2) where it can. Since Linux 6.13, that call makes the next write update the inode's timestamps
    (kernel documentation, "Multigrain Timestamps"), which slows down a small synced write by a third.
    """
    try:
        has_name = not os.readlink(f"/proc/self/fd/{descriptor}").endswith(" (deleted)")
    except OSError:
        has_name = False
    return not has_name and not os.fstat(descriptor).st_nlink


def sync_path(path: Path) -> None:
    """Writes a file or directory to stable storage. A new or renamed file is durable only after its directory is."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def clone_file(source: int, target: int) -> bool:
    """Makes the empty file `target` share the blocks of `source` (a reflink). Returns False if that is not possible."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            fcntl.ioctl(target, _FICLONE, source)
            return True
    return False


def create_memory_file(name: str) -> int:
    """Returns the descriptor of a new file that is on no disk. Raises UnsupportedPlatformError."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    return _require_libc_function("memfd_create", "a file in memory")(name.encode(), _MFD_CLOEXEC)


def open_path(path: Path) -> int:
    """Returns a descriptor for `get_descriptor_path`. It needs no permission to read the file or directory.

    Raises OSError and UnsupportedPlatformError.
    """
    if not hasattr(os, "O_PATH"):
        raise _needs_linux_error(f"safe access to {path}", "O_PATH")
    return os.open(path, os.O_PATH)


def get_descriptor_path(descriptor: int) -> Path:
    """Returns a path that opens the file of `descriptor` again, also in a program that inherits the descriptor.

    Raises UnsupportedPlatformError.
    """
    require_procfs("a path to an open file")
    return Path(f"/proc/self/fd/{descriptor}")


def open_descriptors() -> list[int]:
    """Returns the descriptors that this process has open. The list may also contain closed ones."""
    try:
        return [int(name) for name in os.listdir("/dev/fd")]
    except OSError:
        return list(range(_DESCRIPTORS_MAX))


def resize_pipe(descriptor: int, size_bytes: int) -> None:
    """Sets the capacity of a pipe. Does nothing where the system does not allow that."""
    if hasattr(fcntl, "F_SETPIPE_SZ"):
        with contextlib.suppress(OSError):
            fcntl.fcntl(descriptor, fcntl.F_SETPIPE_SZ, size_bytes)


class PeerCredentials(NamedTuple):
    """The process at the other end of a Unix socket, as the kernel reports it."""

    pid: int
    """0 if it is not known."""
    uid: int


def peer_credentials(connection: socket.socket) -> PeerCredentials:
    """Returns the credentials of the peer of a Unix stream socket.

    Raises OSError or UnsupportedPlatformError if the peer's user is not known. The caller must then reject the peer.
    """
    if hasattr(socket, "SO_PEERCRED"):
        pid, uid, _ = _UCRED.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))
        return PeerCredentials(pid, uid)
    if not hasattr(socket, "LOCAL_PEERCRED"):
        raise UnsupportedPlatformError(
            "expected SO_PEERCRED or LOCAL_PEERCRED to identify the user of a connection, found neither; run Sixfold "
            "on Linux or macOS"
        )
    xucred = connection.getsockopt(_SOL_LOCAL, socket.LOCAL_PEERCRED, _XUCRED.size)
    if len(xucred) != _XUCRED.size or _XUCRED.unpack(xucred)[0] != _XUCRED_VERSION:
        raise OSError(errno.EPROTO, "the credentials of the peer have an unknown format")
    _, uid, *_ = _XUCRED.unpack(xucred)
    try:
        return PeerCredentials(connection.getsockopt(_SOL_LOCAL, _LOCAL_PEERPID), uid)
    except OSError:  # the peer has disconnected
        return PeerCredentials(0, uid)


def find_tcp_peer_uid(connection: socket.socket) -> int:
    """Returns the user who has opened the other end of a TCP connection over IPv4 on this machine.

    Raises OSError, also if the peer has closed its socket, or UnsupportedPlatformError. Source: sock_diag(7).
    """
    if not hasattr(socket, "AF_NETLINK"):
        raise _needs_linux_error("Identifying the user of a TCP connection", "sock_diag")
    ends = (connection.getpeername(), connection.getsockname())
    ports = [port.to_bytes(2) for _, port in ends]
    addresses = [socket.inet_aton(host) for host, _ in ends]
    header = (_DIAG_REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST)
    request = _DIAG_REQUEST.pack(*header, socket.AF_INET, socket.IPPROTO_TCP, -1, *ports, *addresses, -1)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as netlink:
        netlink.send(request)
        response = netlink.recv(4096).ljust(_DIAG_RESPONSE.size, b"\0")
    message_type, state, uid, inode = _DIAG_RESPONSE.unpack_from(response)
    # A closed socket has the uid 0. Without a socket, the kernel reports one that listens on its port.
    if message_type != _SOCK_DIAG_BY_FAMILY or state == _TCP_LISTEN or not inode:
        raise OSError(errno.ENOTCONN, "the kernel reports no open socket at the other end of the connection")
    return int(uid)


@contextlib.contextmanager
def open_socket_address(path: Path) -> Iterator[str]:
    """Yields an address to bind or connect the Unix socket `path`, even if the path is too long for an address.

    The address is valid only in this process and in the block. Raises OSError.
    """
    if len(os.fsencode(path)) <= SOCKET_PATH_BYTES_MAX:
        yield str(path)
    elif has_procfs() and hasattr(os, "O_PATH"):
        descriptor = open_path(path.parent)
        try:
            yield str(get_descriptor_path(descriptor) / path.name)
        finally:
            os.close(descriptor)
    else:
        import tempfile

        with tempfile.TemporaryDirectory(prefix="sixfold-", dir="/tmp") as directory:  # $TMPDIR may be long too
            link = Path(directory, "link")
            link.symlink_to(path.parent.absolute())
            yield str(link / path.name)


def bind_private(unbound: socket.socket, path: Path) -> None:
    """Binds a Unix socket to `path` with mode 0600, so that no other user can ever write to it. Raises OSError.

    macOS cannot set the mode before the file exists. There, the directory must be closed to other users.
    """
    try:
        os.fchmod(unbound.fileno(), 0o600)
    except OSError:
        if path.parent.stat().st_mode & 0o077:
            raise
        unbound.bind(str(path))
        path.chmod(0o600)
    else:
        unbound.bind(str(path))


def reset_after_close(connection: socket.socket) -> None:
    """Makes the kernel reset a closed TCP connection once the peer has received all of its data. Raises OSError.

    The peer's next write then fails. Without Linux's TCP_LINGER2, it does nothing.
    """
    if hasattr(socket, "TCP_LINGER2"):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_LINGER2, -1)


def set_keepalive(connection: socket.socket, *, idle_s: int, timeout_s: int) -> None:
    """Makes the kernel close a TCP connection whose peer has been unreachable for `timeout_s`. Raises OSError.

    Probes start after `idle_s`. Without Linux's TCP_USER_TIMEOUT, the limit holds only while no data is being sent.
    """
    for option in list_keepalive_options(idle_s=idle_s, timeout_s=timeout_s):
        connection.setsockopt(*option)


def list_keepalive_options(*, idle_s: int, timeout_s: int) -> list[tuple[int, int, int]]:
    """Returns the arguments of each `setsockopt` of `set_keepalive`."""
    values = {
        "TCP_KEEPIDLE": idle_s,
        "TCP_KEEPALIVE": idle_s,  # the name on macOS
        "TCP_KEEPINTVL": 1,
        "TCP_KEEPCNT": timeout_s - idle_s,
        "TCP_USER_TIMEOUT": timeout_s * 1000,
    }
    options = [
        (int(socket.IPPROTO_TCP), getattr(socket, name), value)
        for name, value in values.items()
        if hasattr(socket, name)
    ]
    return [*options, (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)]


def _call_pidfd_syscall(number: int, *arguments: int) -> int:
    """Makes a system call for which Python or the C library may have no function."""
    unsupported = _needs_linux_error("watching a process", "pidfd_open(2) (Linux 5.3)")
    syscall = _load_libc_function("syscall")
    if syscall is None or sys.platform != "linux":  # the numbers mean other calls elsewhere
        raise unsupported
    try:
        return syscall(number, *arguments)
    except OSError as error:
        if error.errno == errno.ENOSYS:
            raise unsupported from error
        raise


def open_process(pid: int) -> int:
    """Returns a descriptor of a process (a pidfd). It becomes readable when the process ends.

    Raises ProcessLookupError, OSError and UnsupportedPlatformError.
    """
    return _call_pidfd_syscall(_SYS_PIDFD_OPEN, pid, 0)


def read_process_id(descriptor: int) -> int:
    """Returns the pid, in this process's namespace, of a process from `open_process`; -1 if it has been reaped.

    Raises OSError if `descriptor` is something else.
    """
    for line in Path(f"/proc/self/fdinfo/{descriptor}").read_text().splitlines():
        if line.startswith("Pid:"):
            return int(line.split()[1])
    raise OSError(errno.EBADF, "expected the descriptor of a process, found another one")


def signal_process(descriptor: int, number: int) -> None:
    """Sends a signal to a process from `open_process`, even if its pid was reused. Raises ProcessLookupError."""
    _call_pidfd_syscall(_SYS_PIDFD_SEND_SIGNAL, descriptor, number, 0, 0)


@functools.cache
def has_process_descriptors() -> bool:
    """Whether `open_process` works. An old kernel or a container's seccomp profile may reject it."""
    try:
        os.close(open_process(os.getpid()))
    except OSError, UnsupportedPlatformError:
        return False
    return True


def watch_child(child: subprocess.Popen[Any]) -> int:
    """Returns a descriptor that becomes readable when `child` ends. The caller closes it.

    Without process descriptors, a thread waits for the child.
    """
    if has_process_descriptors():
        return open_process(child.pid)
    read_end, write_end = os.pipe()

    def wait() -> None:
        child.wait()
        os.close(write_end)

    threading.Thread(target=wait, name=f"wait-{child.pid}", daemon=True).start()
    return read_end


def signal_group(group: int, number: int) -> None:
    """Sends a signal to a process group of this user. Does nothing if all its processes have ended."""
    with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS reports EPERM for a group of zombies
        os.killpg(group, number)


def end_with_parent(parent: int, number: int) -> None:
    """Makes this process get the signal `number` when its parent, the process `parent`, ends or has ended.

    Without Linux's parent-death signal, a thread checks five times a second. That thread cannot run while a C
    extension holds the interpreter's lock.
    """

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(_PARENT_POLL_S)
        os.kill(os.getpid(), number)

    if (prctl := _load_libc_function("prctl")) is None:
        threading.Thread(target=watch, name="watch-parent", daemon=True).start()
        return
    prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0)
    if os.getppid() != parent:
        os.kill(os.getpid(), number)


def build_parent_death_hook(number: int) -> Callable[[], object]:
    """Returns a `preexec_fn` with which another program gets the signal `number` when this thread ends.

    Raises UnsupportedPlatformError.
    """
    prctl = _require_libc_function("prctl", "a server that ends with its parent")
    return functools.partial(prctl, _PR_SET_PDEATHSIG, number, 0, 0, 0)


def set_subreaper(is_enabled: bool) -> bool:
    """Sets whether this process becomes the parent of its orphaned descendants. Returns the previous setting.

    Raises OSError and UnsupportedPlatformError.
    """
    prctl = _require_libc_function("prctl", "the adoption of orphans")
    import ctypes

    previous = ctypes.c_int()
    prctl(_PR_GET_CHILD_SUBREAPER, ctypes.byref(previous), 0, 0, 0)
    prctl(_PR_SET_CHILD_SUBREAPER, int(is_enabled), 0, 0, 0)
    return bool(previous.value)


def forbid_tracing() -> None:
    """Prevents other processes of this user from reading this process's memory.

    Raises OSError and UnsupportedPlatformError.
    """
    _require_libc_function("prctl", "protection from debuggers")(_PR_SET_DUMPABLE, 0, 0, 0, 0)


def limit_memory(pid: int, bytes_max: int) -> None:
    """Limits the data segment of another process. Does nothing without Linux's prlimit(2). Raises OSError."""
    if hasattr(resource, "prlimit"):
        resource.prlimit(pid, resource.RLIMIT_DATA, (bytes_max, bytes_max))


def read_memory_limit_bytes() -> int | None:
    """Returns the memory limit of this container; None without one, or without control groups v2."""
    try:
        return int(Path("/sys/fs/cgroup/memory.max").read_text())
    except OSError, ValueError:
        return None


def raise_open_files_limit() -> None:
    """Raises the soft limit of open files towards the hard limit. Many systems set it to 1,024, and macOS to 256.

    The earlier limit stays in the environment for `build_limit_reset_command`, also in child processes.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for target in (_DESCRIPTORS_MAX, _MACOS_OPEN_MAX):
        limit = target if hard == resource.RLIM_INFINITY else min(target, hard)
        if soft == resource.RLIM_INFINITY or soft >= limit:
            return
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
            os.environ[_OPEN_FILES_VARIABLE] = str(soft)
            return


def build_limit_reset_command() -> str:
    """Returns a shell command that undoes `raise_open_files_limit`, to run before a user's program.

    A program that uses select(2) fails with more than 1,024 descriptors, and some close each possible one.
    """
    limit = os.environ.get(_OPEN_FILES_VARIABLE, "")
    return f"ulimit -S -n {limit}" if limit.isdecimal() else ":"


def use_one_malloc_arena() -> None:
    """Makes all threads share their free memory. Does nothing without glibc. Source: mallopt(3)."""
    if (mallopt := _load_libc_function("mallopt")) is not None:
        mallopt(_M_ARENA_MAX, 1)


def has_desktop() -> bool:
    """Whether this process can probably open a window."""
    if sys.platform == "darwin" and "SSH_CONNECTION" not in os.environ:
        return True
    return any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY"))


def has_procfs() -> bool:
    """Whether Linux's /proc is mounted. Source for all its files: proc(5)."""
    return os.path.isdir("/proc/self/fd")


def require_procfs(purpose: str) -> None:
    """Raises UnsupportedPlatformError without Linux's /proc. `purpose` is the subject of the message: "a build"."""
    if not has_procfs():
        raise _needs_linux_error(purpose, "/proc")


def process_ids() -> list[int]:
    """Returns the pids of all visible processes. Raises UnsupportedPlatformError."""
    require_procfs("a list of processes")
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]


def process_path(pid: int, name: str) -> str:
    """Returns the path of the entry `name` of a process in /proc, such as `fd`. It may not exist."""
    return f"/proc/{pid}/{name}"


def read_process_file(pid: int, name: str) -> bytes:
    """Returns a file of a process in /proc, such as `status`. Empty if the process has ended or is not visible."""
    try:
        with open(process_path(pid, name), "rb", buffering=0) as file:
            return file.read()
    except OSError:
        return b""


def list_open_inodes(device: int) -> set[int]:
    """Returns the inodes on `device` that processes have open or mapped, as far as this user can see that."""
    inodes = set()
    for pid in process_ids():
        process = Path(process_path(pid, ""))
        links = [process / "exe"]
        for name in ("fd", "map_files"):
            with contextlib.suppress(OSError):
                links += (process / name).iterdir()
        for link in links:
            with contextlib.suppress(OSError):
                status = link.stat()
                if status.st_dev == device:
                    inodes.add(status.st_ino)
    return inodes


def count_threads() -> int:
    """Returns the number of this process's threads, with those of C libraries. Raises UnsupportedPlatformError."""
    require_procfs("counting threads")
    return len(os.listdir("/proc/self/task"))


def read_boot_id() -> bytes:
    """Returns a line that changes with each start of the machine. Raises UnsupportedPlatformError."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_bytes()
    except OSError as error:
        raise _needs_linux_error("detecting a reboot", "/proc/sys") from error


@functools.cache
def find_boot_id() -> str:
    """Returns an id that changes with each start of the machine; empty if the system has none."""
    with contextlib.suppress(UnsupportedPlatformError):
        return read_boot_id().decode().strip()
    if (sysctlbyname := _load_libc_function("sysctlbyname")) is None:
        return ""
    import ctypes

    value = ctypes.create_string_buffer(64)
    size = ctypes.c_size_t(len(value))
    with contextlib.suppress(OSError):
        sysctlbyname(b"kern.bootsessionuuid", value, ctypes.byref(size), None, 0)
    return value.value.decode()


def read_pid_namespace() -> str:
    """Returns an id that two processes share only if their pids mean the same; empty if the system has none.

    Source: namespaces(7). The boot id distinguishes machines.
    """
    try:
        boot_id = read_boot_id().decode().strip()
        namespace = Path("/proc/self/ns/pid").readlink()
    except OSError, UnsupportedPlatformError:
        return ""
    return f"{boot_id}/{namespace}"


def is_process_running(pid: int) -> bool:
    """Whether a process with this id exists, also if it runs as another user. The id may have been reused."""
    try:
        os.kill(pid, 0)
    except OSError as error:
        return not isinstance(error, ProcessLookupError)
    return True


def has_process_ended(pid: int, pid_namespace: str) -> bool:
    """Whether the process has certainly ended. False if `pid_namespace` is not the result of `read_pid_namespace`."""
    is_same_namespace = bool(pid_namespace) and pid_namespace == read_pid_namespace()
    return is_same_namespace and not is_process_running(pid)


def find_file_system_type(path: Path) -> str | None:
    """Returns the type of the file system of `path`, such as `tmpfs`; None if the system does not list its mounts."""
    try:
        lines = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
    except OSError:
        return None
    resolved = path.resolve()
    longest = ""
    kind = None
    for line in lines:
        mount, _, file_system = line.partition(" - ")
        mount_point = mount.split(" ")[4]
        if resolved.is_relative_to(mount_point) and len(mount_point) >= len(longest):
            longest = mount_point
            kind = file_system.split(" ")[0]
    return kind


def get_processor() -> str:
    """Returns the kernel's name for the processor, for example `x86_64`."""
    return os.uname().machine
