// A library for LD_PRELOAD that delays the first read of each page of a RocksDB table, as a cloud volume does.
// A read of many pages waits once, and any number of threads can wait at the same time. See slow_reads.py.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

constexpr size_t PAGE_BYTES = 4096;
constexpr size_t PAGES_MAX = 1 << 24;

// The file that $SLOW_READS names. The benchmark maps it too.
static struct {
    int64_t delay_us;
    int64_t chilled_at_ns;  // Tables that were written later are in the page cache.
    _Atomic int64_t on_loop_count;
    _Atomic int64_t in_threads_count;
    atomic_bool is_warm[PAGES_MAX];  // By a hash of the file and the page.
} *disk;

static typeof(pread) *real_pread;

[[gnu::constructor]] static void attach() {
    real_pread = dlsym(RTLD_NEXT, "pread");
    int fd = open(getenv("SLOW_READS"), O_RDWR);
    disk = mmap(nullptr, sizeof *disk, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (disk == MAP_FAILED) {
        perror("SLOW_READS");
        exit(EXIT_FAILURE);
    }
    close(fd);
}

static bool is_table(int fd) {
    char link[32], path[PATH_MAX];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, sizeof path);
    return length >= 4 && memcmp(path + length - 4, ".sst", 4) == 0;
}

static void wait_if_cold(int fd, off_t offset, size_t size) {
    struct stat file;
    if (size == 0 || fstat(fd, &file) != 0) return;
    int64_t written_at_ns = file.st_mtim.tv_sec * 1'000'000'000 + file.st_mtim.tv_nsec;
    if (written_at_ns > disk->chilled_at_ns || !is_table(fd)) return;

    bool is_cold = false;
    for (size_t page = offset / PAGE_BYTES; page <= (offset + size - 1) / PAGE_BYTES; page++) {
        is_cold |= !atomic_exchange(&disk->is_warm[(file.st_ino * 2'654'435'761 + page) % PAGES_MAX], true);
    }
    if (!is_cold) return;

    bool is_on_loop = gettid() == getpid();  // A node runs its event loop in the main thread.
    atomic_fetch_add(is_on_loop ? &disk->on_loop_count : &disk->in_threads_count, 1);
    usleep(disk->delay_us);
}

ssize_t pread(int fd, void *buffer, size_t size, off_t offset) {
    wait_if_cold(fd, offset, size);
    return real_pread(fd, buffer, size, offset);
}

ssize_t pread64(int fd, void *buffer, size_t size, off64_t offset) {
    return pread(fd, buffer, size, offset);
}

ssize_t readahead(int fd, off64_t offset, size_t size) {
    wait_if_cold(fd, offset, size);
    return 0;
}
