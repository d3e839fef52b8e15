/** Calls the WebAssembly build of `roost-encryption`; see `clients/encryption/wasm/src/lib.rs`. */

interface Exports {
  memory: WebAssembly.Memory
  reserve(length: number): number
  buffer(): number
  call(): number
  convert_chunk(isSealed: number, size: bigint, index: bigint): number
}

/** Size of a file's chunks before and after encryption. */
export const CHUNK_BYTES = 64 << 10
export const SEALED_CHUNK_BYTES = CHUNK_BYTES + 16
/** Number of chunks after which encryption lets the page handle events. */
const CHUNKS_PER_TASK = 32

export class Module {
  #exports!: Exports

  private constructor(private readonly code: WebAssembly.Module) {
    this.#instantiate()
  }

  static async compile(bytes: BufferSource): Promise<Module> {
    return new Module(await WebAssembly.compile(bytes))
  }

  /** Runs an operation of the keyring; see `calls.rs`. A trap becomes a response with `error`. */
  call(request: object): unknown {
    try {
      const input = new TextEncoder().encode(JSON.stringify(request))
      return JSON.parse(new TextDecoder().decode(this.#run([input], () => this.#exports.call())))
    } catch (error) {
      if (!(error instanceof WebAssembly.RuntimeError)) throw error
      this.#instantiate()
      return { error: error.message }
    }
  }

  /** Encrypts a file. The same key and content always give the same result. */
  async sealFile(key: Uint8Array, content: Uint8Array): Promise<Blob> {
    const parts: Blob[] = []
    for (let index = 0; index * CHUNK_BYTES < content.length; index++) {
      const chunk = content.subarray(index * CHUNK_BYTES, (index + 1) * CHUNK_BYTES)
      parts.push(new Blob([this.#convert(false, key, content.length, index, chunk)]))
      if ((index + 1) % CHUNKS_PER_TASK === 0) await new Promise((resolve) => setTimeout(resolve))
    }
    return new Blob(parts)
  }

  /** Decrypts a chunk of a file of `size` bytes. The result is empty if the chunk is invalid. */
  openChunk(key: Uint8Array, size: number, index: number, chunk: Uint8Array): Uint8Array {
    return this.#convert(true, key, size, index, chunk)
  }

  #convert(isSealed: boolean, key: Uint8Array, size: number, index: number, chunk: Uint8Array) {
    const convert = () => this.#exports.convert_chunk(+isSealed, BigInt(size), BigInt(index))
    return this.#run([key, chunk], convert).slice()
  }

  /** Returns a view of the output, which is valid until the next call. */
  #run(inputs: Uint8Array[], operation: () => number): Uint8Array<ArrayBuffer> {
    let address = this.#exports.reserve(inputs.reduce((sum, { length }) => sum + length, 0))
    for (const input of inputs) {
      this.#view(address, input.length).set(input)
      address += input.length
    }
    const length = operation()
    return this.#view(this.#exports.buffer(), length)
  }

  #view(address: number, length: number): Uint8Array<ArrayBuffer> {
    return new Uint8Array(this.#exports.memory.buffer, address >>> 0, length)
  }

  #instantiate(): void {
    const random = (address: number, length: number) =>
      crypto.getRandomValues(this.#view(address, length))
    const { exports } = new WebAssembly.Instance(this.code, { env: { random } })
    this.#exports = exports as unknown as Exports
  }
}
