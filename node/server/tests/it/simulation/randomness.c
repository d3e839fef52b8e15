/*
 * Replaces getrandom(2) with a seeded generator for a simulation run.
 *
 * OS randomness determines which ready branch tokio's select! picks and the iteration order of a
 * HashMap, and stable tokio offers no other way to seed it. Rust's standard library calls getrandom
 * through a weak symbol "to allow interposition", so a preloaded library can derive all of these
 * values from the seed. Each thread generates its own independent sequence (splitmix64).
 */
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/types.h>

static __thread uint64_t state;

static uint64_t next(void)
{
    uint64_t z;

    if (state == 0) {
        const char *seed = getenv("ROOST_SIMULATION_RANDOMNESS");
        state = (seed == NULL ? 0 : strtoull(seed, NULL, 10)) * 2 + 1;
    }
    state += 0x9e3779b97f4a7c15u;
    z = state;
    z = (z ^ (z >> 30)) * 0xbf58476d1ce4e5b9u;
    z = (z ^ (z >> 27)) * 0x94d049bb133111ebu;
    return z ^ (z >> 31);
}

ssize_t getrandom(void *buffer, size_t length, unsigned int flags)
{
    unsigned char *bytes = buffer;
    size_t i;

    (void)flags;
    for (i = 0; i < length; i++)
        bytes[i] = (unsigned char)next();
    return (ssize_t)length;
}
