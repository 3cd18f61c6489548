// A cloud disk for LD_PRELOAD: a pread that misses the page cache takes 1 ms longer.
// Reads on several threads overlap. Read-ahead and page faults are not delayed.
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

ssize_t pread64(int fd, void *buffer, size_t size, off64_t offset) {
  ssize_t cached = preadv2(fd, &(struct iovec){buffer, size}, 1, offset, RWF_NOWAIT);
  if (cached == 0 || cached == (ssize_t)size) return cached;
  usleep(1000);
  return syscall(SYS_pread64, fd, buffer, size, offset);
}
