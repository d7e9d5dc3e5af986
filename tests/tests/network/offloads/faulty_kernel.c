/* Preloaded into overlayd, this makes the kernel behave like releases that cannot be had here. KERNEL_FAULT names the fault. */
#define _GNU_SOURCE
#include <errno.h>
#include <netinet/in.h>
#include <netinet/udp.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

static int has(const char *fault) {
    const char *named = getenv("KERNEL_FAULT");
    return named && strcmp(named, fault) == 0;
}

/* A write to the TUN device begins with a virtio-net header of ten bytes. Its second byte is the kind of segmentation. */
ssize_t writev(int fd, const struct iovec *parts, int count) {
    int is_joined = count > 1 && parts[0].iov_len == 10 && ((const char *)parts[0].iov_base)[1] != 0;
    if (is_joined && has("refuses-joined") && access("/run/repaired", F_OK) != 0) {
        errno = EINVAL;
        return -1;
    }
    return syscall(SYS_writev, fd, parts, count);
}

int setsockopt(int fd, int level, int name, const void *value, socklen_t length) {
    /* Joined datagrams then reach a tunnel's socket as they reach any other. */
    if (level == IPPROTO_UDP && name == UDP_ENCAP && has("joins-for-tunnels"))
        return 0;
    if (level == SOL_SOCKET && name == SO_ATTACH_BPF && has("no-ebpf")) {
        errno = EPERM;
        return -1;
    }
    return syscall(SYS_setsockopt, fd, level, name, value, length);
}
