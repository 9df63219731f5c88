/* A library to preload. Callgrind counts calls but does not see their arguments, so memcpy and memmove spell their length
 * as calls of empty functions: a copy of 1,040 bytes calls copied_1024 and copied_16. Compile it with -fno-builtin. */
#include <stddef.h>
#include <stdint.h>

#define LENGTHS(X) \
    X(1) X(2) X(4) X(8) X(16) X(32) X(64) X(128) X(256) X(512) X(1024) X(2048) X(4096) X(8192) X(16384) X(32768)
/* The operand keeps the compiler from merging the functions. */
#define DEFINE(bytes) \
    __attribute__((noinline)) static void copied_##bytes(void) { __asm__ volatile("" : : "r"(bytes)); }
#define NAME(bytes) copied_##bytes,

LENGTHS(DEFINE)
static void (*const copied_by_bit[])(void) = {LENGTHS(NAME)};

/* glibc's memmove, under a name that this library does not replace. */
void *__memmove_chk(void *to, const void *from, size_t bytes, size_t capacity);

void *memmove(void *to, const void *from, size_t bytes) {
    size_t left = bytes;
    for (; left > 32768; left -= 32768) copied_32768();
    for (; left; left &= left - 1) copied_by_bit[__builtin_ctzl(left)]();
    return __memmove_chk(to, from, bytes, SIZE_MAX);
}

void *memcpy(void *to, const void *from, size_t bytes) __attribute__((alias("memmove")));
