"""System calls that every container may make, grouped by purpose. Data.

Docker allows the same. All others are denied (seccomp.py), above all those with a large attack surface, such as key
rings, io_uring and userfaultfd. Names with "64", "32" or "time64" are for 32-bit programs.
"""

_FILES = """
access faccessat faccessat2 open openat openat2 creat close close_range read readv pread64 preadv preadv2
write writev pwrite64 pwritev pwritev2 lseek _llseek truncate truncate64 ftruncate ftruncate64 fallocate
readahead fadvise64 fadvise64_64 sync syncfs fsync fdatasync sync_file_range
sendfile sendfile64 copy_file_range splice tee vmsplice dup dup2 dup3 fcntl fcntl64 flock ioctl
stat stat64 fstat fstat64 lstat lstat64 newfstatat fstatat64 statx statfs statfs64 fstatfs fstatfs64
statmount listmount name_to_handle_at cachestat
getdents getdents64 getcwd chdir fchdir mkdir mkdirat rmdir mknod mknodat
link linkat symlink symlinkat readlink readlinkat unlink unlinkat rename renameat renameat2
chmod fchmod fchmodat fchmodat2 chown chown32 fchown fchown32 fchownat lchown lchown32 umask
utime utimes futimesat utimensat utimensat_time64
getxattr lgetxattr fgetxattr getxattrat setxattr lsetxattr fsetxattr setxattrat
listxattr llistxattr flistxattr listxattrat removexattr lremovexattr fremovexattr removexattrat
inotify_init inotify_init1 inotify_add_watch inotify_rm_watch fanotify_mark
io_setup io_submit io_cancel io_destroy io_getevents io_pgetevents io_pgetevents_time64
"""

_WAITING = """
select _newselect pselect6 pselect6_time64 poll ppoll ppoll_time64
epoll_create epoll_create1 epoll_ctl epoll_ctl_old epoll_wait epoll_wait_old epoll_pwait epoll_pwait2
eventfd eventfd2 signalfd signalfd4 timerfd_create
timerfd_settime timerfd_settime64 timerfd_gettime timerfd_gettime64
futex futex_time64 futex_wait futex_waitv futex_wake futex_requeue get_robust_list set_robust_list
pause restart_syscall nanosleep clock_nanosleep clock_nanosleep_time64
"""

_MEMORY = """
brk mmap mmap2 munmap mremap mprotect msync madvise mincore mseal remap_file_pages map_shadow_stack
mlock mlock2 mlockall munlock munlockall memfd_create memfd_secret pkey_alloc pkey_free pkey_mprotect
"""

_PROCESSES = """
fork vfork execve execveat exit exit_group wait4 waitid waitpid prctl seccomp rseq uretprobe membarrier
pidfd_open pidfd_send_signal process_mrelease
getpid getppid gettid getpgid getpgrp setpgid getsid setsid set_tid_address get_thread_area set_thread_area
kill tkill tgkill sigaltstack sigprocmask sigreturn
rt_sigaction rt_sigpending rt_sigprocmask rt_sigqueueinfo rt_sigreturn rt_sigsuspend rt_tgsigqueueinfo
rt_sigtimedwait rt_sigtimedwait_time64
getpriority setpriority ioprio_get ioprio_set getrlimit ugetrlimit setrlimit prlimit64 getrusage times getcpu
sched_yield sched_getaffinity sched_setaffinity sched_getattr sched_setattr sched_getparam sched_setparam
sched_getscheduler sched_setscheduler sched_get_priority_min sched_get_priority_max
sched_rr_get_interval sched_rr_get_interval_time64
landlock_create_ruleset landlock_add_rule landlock_restrict_self
process_vm_readv process_vm_writev ptrace
"""

_ACCOUNTS = """
getuid getuid32 geteuid geteuid32 getgid getgid32 getegid getegid32 getgroups getgroups32
getresuid getresuid32 getresgid getresgid32 setuid setuid32 setgid setgid32 setgroups setgroups32
setreuid setreuid32 setregid setregid32 setresuid setresuid32 setresgid setresgid32
setfsuid setfsuid32 setfsgid setfsgid32 capget capset
"""

_COMMUNICATION = """
socketcall bind listen accept accept4 connect shutdown getsockname getpeername getsockopt setsockopt
send sendto sendmsg sendmmsg recv recvfrom recvmsg recvmmsg recvmmsg_time64 pipe pipe2
ipc shmget shmat shmdt shmctl semget semop semctl semtimedop semtimedop_time64 msgget msgsnd msgrcv msgctl
mq_open mq_unlink mq_notify mq_getsetattr
mq_timedsend mq_timedsend_time64 mq_timedreceive mq_timedreceive_time64
"""

_MACHINE = """
uname sysinfo getrandom time gettimeofday alarm getitimer setitimer adjtimex
clock_getres clock_getres_time64 clock_gettime clock_gettime64 clock_adjtime clock_adjtime64
timer_create timer_delete timer_getoverrun timer_gettime timer_gettime64 timer_settime timer_settime64
"""

ORDINARY = frozenset(" ".join((_FILES, _WAITING, _MEMORY, _PROCESSES, _ACCOUNTS, _COMMUNICATION, _MACHINE)).split())

# System calls that exist on only one architecture.
OF_ARCHITECTURE = {
    "x86_64": frozenset({"arch_prctl", "modify_ldt"}),
    "aarch64": frozenset(
        {"arm_fadvise64_64", "arm_sync_file_range", "sync_file_range2", "breakpoint", "cacheflush", "set_tls"}
    ),
    "riscv64": frozenset({"riscv_flush_icache", "riscv_hwprobe"}),
}

_ADMINISTRATION = """
mount umount umount2 mount_setattr move_mount open_tree fsopen fsconfig fsmount fspick
setns unshare clone clone3 sethostname setdomainname quotactl quotactl_fd fanotify_init syslog
bpf perf_event_open lookup_dcookie lsm_get_self_attr lsm_set_self_attr lsm_list_modules
"""

# Allowed only with the capability.
WITH_CAPABILITY = {
    "CAP_BPF": frozenset({"bpf"}),
    "CAP_DAC_READ_SEARCH": frozenset({"open_by_handle_at"}),
    "CAP_PERFMON": frozenset({"perf_event_open"}),
    "CAP_SYSLOG": frozenset({"syslog"}),
    "CAP_SYS_ADMIN": frozenset(_ADMINISTRATION.split()),
    "CAP_SYS_BOOT": frozenset({"reboot"}),
    "CAP_SYS_CHROOT": frozenset({"chroot"}),
    "CAP_SYS_MODULE": frozenset({"init_module", "finit_module", "delete_module"}),
    "CAP_SYS_NICE": frozenset({"get_mempolicy", "set_mempolicy", "set_mempolicy_home_node", "mbind"}),
    "CAP_SYS_PACCT": frozenset({"acct"}),
    "CAP_SYS_PTRACE": frozenset({"kcmp", "pidfd_getfd", "process_madvise"}),
    "CAP_SYS_RAWIO": frozenset({"iopl", "ioperm"}),
    "CAP_SYS_TIME": frozenset({"settimeofday", "stime", "clock_settime", "clock_settime64"}),
    "CAP_SYS_TTY_CONFIG": frozenset({"vhangup"}),
}

_NEVER = """
add_key keyctl request_key userfaultfd io_uring_setup io_uring_enter io_uring_register
kexec_load kexec_file_load swapon swapoff pivot_root nfsservctl migrate_pages move_pages sysfs uselib ustat
"""

# Always denied with EPERM. After ENOSYS a program would assume an older kernel and try a fallback.
NEVER = frozenset(_NEVER.split())
