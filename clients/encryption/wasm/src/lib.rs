//! The WebAssembly exports of `roost-encryption`. `clients/typescript/src/encryption/module.ts` is
//! the only caller.
//!
//! All data passes through one buffer: the host calls [`reserve`] and writes its input there, calls
//! an operation, which returns the length of its output, and reads that at [`buffer`]. The module
//! imports only `env.random(address, length)`, and keeps no state between calls.

mod calls;

use std::cell::RefCell;

use roost_encryption::files;

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Makes room for an input of `length` bytes, and returns its address.
#[expect(unsafe_code, reason = "an export needs an unmangled name")]
#[unsafe(no_mangle)]
pub extern "C" fn reserve(length: usize) -> *mut u8 {
    BUFFER.set(vec![0; length]);
    buffer()
}

/// Returns the address of the last output.
#[expect(unsafe_code, reason = "an export needs an unmangled name")]
#[unsafe(no_mangle)]
pub extern "C" fn buffer() -> *mut u8 {
    BUFFER.with_borrow_mut(Vec::as_mut_ptr)
}

/// Runs an operation of the keyring. The input and the output are JSON; see [`calls`].
#[expect(unsafe_code, reason = "an export needs an unmangled name")]
#[unsafe(no_mangle)]
pub extern "C" fn call() -> usize {
    transform(calls::handle)
}

/// Encrypts or decrypts a chunk of a file. The input is the key followed by the chunk. The output
/// is empty if the chunk is invalid.
#[expect(unsafe_code, reason = "an export needs an unmangled name")]
#[unsafe(no_mangle)]
pub extern "C" fn convert_chunk(is_sealed: bool, size: u64, index: u64) -> usize {
    let convert = match is_sealed {
        true => files::open_chunk,
        false => files::seal_chunk,
    };
    transform(|input| {
        let parts = input.split_first_chunk();
        let output = parts.and_then(|(key, chunk)| convert(key, size, index, chunk));
        output.unwrap_or_default()
    })
}

fn transform(operation: impl FnOnce(&[u8]) -> Vec<u8>) -> usize {
    BUFFER.set(operation(&BUFFER.take()));
    BUFFER.with_borrow(Vec::len)
}

/// The `custom` backend of the `getrandom` crate.
#[cfg(target_family = "wasm")]
#[expect(unsafe_code, reason = "the host provides the random numbers")]
#[unsafe(no_mangle)]
unsafe extern "Rust" fn __getrandom_v03_custom(
    address: *mut u8,
    length: usize,
) -> Result<(), getrandom::Error> {
    #[link(wasm_import_module = "env")]
    unsafe extern "C" {
        fn random(address: *mut u8, length: usize);
    }
    // SAFETY: `getrandom` passes a writable buffer of this length, and the host fills exactly that.
    unsafe { random(address, length) };
    Ok(())
}
