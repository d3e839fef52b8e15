/** The files of messages. The methods of `Roost` with the same names document the behavior. */

import { InvalidError } from '../core/errors.js'
import { messagePages } from '../core/messages.js'
import { setMetadata } from '../core/store.js'
import * as transferState from '../core/transfer_state.js'
import type { MessageKey } from '../core/types.js'
import type { ClientContext } from './context.js'

export async function getFile(
  context: ClientContext,
  { chat, localId }: MessageKey,
): Promise<Blob | undefined> {
  return context.store.read(async (tx) => {
    const [file, message] = [
      await tx.get('files', [chat, localId]),
      await tx.get('messages', [chat, localId]),
    ]
    return file && message?.content.type === 'file'
      ? new Blob([file.bytes as BlobPart], { type: message.content.file.mimeType })
      : undefined
  })
}

export function download(context: ClientContext, { chat, localId }: MessageKey): Promise<void> {
  return context.update(chat, async (tx) => {
    const message = await tx.get('messages', [chat, localId])
    if (message?.content.type !== 'file') throw new InvalidError('the message has no file')
    const { file } = message.content
    if (file.id && !file.isDownloaded) transferState.enqueueDownload(tx, message, file)
  })
}

export function cancelDownload(
  context: ClientContext,
  { chat, localId }: MessageKey,
): Promise<void> {
  return context.update(undefined, async (tx) => {
    await transferState.cancelDownload(tx, chat, localId)
    // The event lets an app hide the progress.
    const message = await tx.get('messages', [chat, localId])
    if (message) tx.put('messages', message)
  })
}

export async function setAutoDownload(context: ClientContext, isEnabled: boolean): Promise<void> {
  await context.store.write(async (tx) => setMetadata(tx, 'downloadsOnlyOnRequest', !isEnabled))
}

export async function getFileUsage(context: ClientContext): Promise<Map<string, number>> {
  const usage = new Map<string, number>()
  for await (const page of messagePages(context.store))
    for (const { chat, content } of page)
      if (content.type === 'file' && content.file.isDownloaded)
        usage.set(chat, (usage.get(chat) ?? 0) + content.file.sizeBytes)
  return usage
}

export function evictFile(context: ClientContext, { chat, localId }: MessageKey): Promise<boolean> {
  return context.update(undefined, (tx) => transferState.evictFile(tx, chat, localId))
}

export async function evictFiles(context: ClientContext, chat: string): Promise<void> {
  for await (const page of messagePages(context.store, chat))
    for (const message of page)
      if (message.content.type === 'file') await evictFile(context, message)
}
