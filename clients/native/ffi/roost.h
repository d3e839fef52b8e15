/* The C interface of the Roost SDK. All functions are thread-safe; all strings are UTF-8. */
#ifndef ROOST_H
#define ROOST_H

#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

/* Receives {"value": RESULT}, or {"error": {"type": NAME, ...}, "message": TEXT}. The string is
 * valid until the callback returns. The callback must not block or throw. */
typedef void (*roost_callback)(uintptr_t context, const char *json);

/* Calls a method of the roost-sdk crate with a JSON array of all its arguments. Bytes are Base64.
 *
 * "open" ignores `handle` and yields a client's handle. "subscribe" yields the handle of an event
 * stream, whose only method is "next".
 *
 * `callback` runs exactly once, on any thread. If the method is not async, it runs before this
 * function returns. */
void roost_call(uint64_t handle, const char *method, const char *arguments,
                roost_callback callback, uintptr_t context);

/* Releases a handle. Calls in progress finish, and later calls fail. */
void roost_release(uint64_t handle);

#ifdef __cplusplus
}
#endif

#endif
