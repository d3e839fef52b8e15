import type { Encryption, Message } from 'roost-sdk-js'

/** Whether a message is plaintext in an encrypted chat. The server could have written it. */
export const isExposed = (message: Message, encryption: Encryption): boolean =>
  encryption !== 'off' &&
  encryption !== 'unknown' &&
  message.messageRef !== undefined &&
  !message.isEncrypted &&
  'text' in message.content
