/* Skip the calls of ZSTD_compress2() whose output mkfs.erofs discards. Load this with LD_PRELOAD.
 *
 * mkfs.erofs compresses each cluster about twenty times to find out how much fits into it. It keeps
 * the output of one call, and needs only the size of the others. Most clusters are the same in
 * every release, so a table remembers these sizes by the hash of the input.
 *
 * A skipped call writes MARK instead of its output. The caller searches the image for MARK: an
 * image without it has the same bytes as one that was made without the table.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <string.h>
#include <unistd.h>

/* From xxhash.h and zstd_errors.h: the SDK has only the libraries. */
struct hash { uint64_t low, high; };
struct hash XXH3_128bits_withSeed(const void *data, size_t size, uint64_t seed);
#define NO_ROOM ((size_t)-70)

/* mkfs.erofs offers this much more room than a cluster has. */
#define SLACK 32

/* A row has each half of the hash plus the result. In a damaged or foreign row, the two results
 * differ, so threads and other builds need no lock. A new row replaces an old one: 64 MiB. */
#define ROWS (1 << 22)

static size_t (*compress)(void *, void *, size_t, const void *, size_t);
static int table;

__attribute__((constructor)) static void start(void)
{
	compress = dlsym(RTLD_NEXT, "ZSTD_compress2");
	table = open("/zstd-cache/sizes", O_RDWR | O_CREAT | O_CLOEXEC, 0644);
}

static void remember(struct hash input, size_t result)
{
	struct hash row = {input.low + result, input.high + result};
	pwrite(table, &row, sizeof row, input.low % ROWS * sizeof row);
}

/* Return the result of an earlier call, or 0. */
static size_t recall(struct hash input, size_t room)
{
	struct hash row = {0};
	pread(table, &row, sizeof row, input.low % ROWS * sizeof row);
	size_t result = row.low - input.low;
	return result == row.high - input.high && (result <= room || result == NO_ROOM) ? result : 0;
}

size_t ZSTD_compress2(void *context, void *target, size_t room, const void *source, size_t size)
{
	/* The last call of this thread whose output mkfs.erofs may keep. */
	static _Thread_local struct { struct hash input; size_t size, result; } last;

	struct hash input = XXH3_128bits_withSeed(source, size, room);
	size_t result = recall(input, room);
	if (result >= sizeof MARK && room >= sizeof MARK) {
		memcpy(target, MARK, sizeof MARK);
		return result;
	}
	result = compress(context, target, room, source, size);
	if (result > room - SLACK) {
		remember(input, result);
		return result;
	}
	/* If more of the same input fits, the last output is discarded. Short inputs are whole files. */
	if (room < last.size && last.size < size &&
	    XXH3_128bits_withSeed(source, last.size, room).low == last.input.low)
		remember(last.input, last.result);
	last.input = input, last.size = size, last.result = result;
	return result;
}
