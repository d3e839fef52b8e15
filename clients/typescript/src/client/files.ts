/** The files of messages. The methods of `Roost` with the same names document the behavior. */

import { type Message, setMetadata } from '../core/store.js'
import * as transferState from '../core/transfer_state.js'
import type { ClientContext } from './context.js'

export async function getFile(
  context: ClientContext,
  { chat, sortKey }: Pick<Message, 'chat' | 'sortKey'>,
): Promise<Blob | undefined> {
  return context.store.read(async (tx) => {
    const [file, message] = [
      await tx.get('files', [chat, sortKey]),
      await tx.get('messages', [chat, sortKey]),
    ]
    return file && message?.content.type === 'file'
      ? new Blob([file.bytes as BlobPart], { type: message.content.file.mimeType })
      : undefined
  })
}

export async function download(context: ClientContext, { chat, sortKey }: Message): Promise<void> {
  await context.updateAndSend(chat, async (tx) => {
    const { content } = (await tx.get('messages', [chat, sortKey])) ?? {}
    if (content?.type === 'file' && content.file.id && !content.file.isDownloaded)
      transferState.enqueueDownload(tx, chat, sortKey, content.file)
  })
}

export async function cancelDownload(
  context: ClientContext,
  { chat, sortKey }: Message,
): Promise<void> {
  await context.update([chat], (tx) => transferState.cancelDownload(tx, chat, sortKey))
}

export async function setAutoDownload(context: ClientContext, isEnabled: boolean): Promise<void> {
  await context.store.write(async (tx) => setMetadata(tx, 'downloadsOnlyOnRequest', !isEnabled))
}

export async function evictFile(
  context: ClientContext,
  { chat, sortKey }: Message,
): Promise<boolean> {
  let isEvicted = true
  await context.update([chat], async (tx) => {
    isEvicted = await transferState.evictFile(tx, chat, sortKey)
  })
  return isEvicted
}
