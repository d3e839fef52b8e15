/** The `storeSteps` of `proto/conformance.json` that do not depend on the model server's state. */

import assert from 'node:assert/strict'
import { create, type MessageInitShape, toBinary } from '@bufbuild/protobuf'
import type { Message, Roost } from '../src/client.js'
import { isGroup } from '../src/core/ids.js'
import {
  Code,
  type EnvelopeSchema,
  Kind,
  NoticeSchema,
  Relation,
} from '../src/gen/roost/v1/messaging_pb.js'
import { account, cursor, entry, messageRef, REF_BASE } from './mock_server.js'

type Envelope = MessageInitShape<typeof EnvelopeSchema>

const parseText = (text = '') => (text === '-' ? '' : text)

/** Returns the envelope of an `incoming` or `notice` step. */
export function toEnvelope(chat: string, verb: string, [seq = '', ...args]: string[]): Envelope {
  if (verb === 'notice') return toNotice(chat, BigInt(seq), args)
  const [from, text, ...options] = args
  const envelope: Envelope = {
    ...entry(BigInt(seq)).envelope,
    from,
    device: 2,
    body: new TextEncoder().encode(parseText(text)),
  }
  if (isGroup(chat)) envelope.group = chat
  else if (from === account.user) envelope.to = chat
  for (const [name = '', value = '', target = ''] of options.map((option) => option.split(':'))) {
    const relation = Relation[name.toUpperCase() as keyof typeof Relation]
    if (name === 'id') envelope.id = value
    else if (name === 'ref') envelope.messageRef = messageRef(BigInt(value))
    else if (name === 'order') envelope.order = REF_BASE + BigInt(value)
    else if (name === 'sent') envelope.sentAtMs = BigInt(value)
    else if (name === 'kind') envelope.kind = Number(value)
    else if (name === 'redacted') envelope.isRedacted = true
    else envelope.relatesTo = { relation, author: value, messageRef: messageRef(BigInt(target)) }
  }
  return envelope
}

export async function actOnChat(
  roost: Roost,
  chat: string,
  verb: string,
  args: string[],
): Promise<void> {
  const target = (await roost.getMessages(chat, 100))[Number(args[0]) - 1] as Message
  const text = parseText(args[1])
  switch (verb) {
    case 'reply':
      return void (await roost.send(chat, text, target))
    case 'reaction':
      return roost.react(target, text)
    case 'edit':
      return roost.edit(target, text)
    case 'deletion':
      return roost.deleteForEveryone(target)
    case 'delete-locally':
      return roost.deleteLocally(target)
    case 'resend':
      return roost.resend(target)
    case 'clear':
      return roost.clearChat(chat)
    case 'read':
      return roost.markRead(chat)
    case 'accept':
      return roost.updateChat(chat, { isMessageRequest: false })
    default:
      assert.fail(`unknown step: ${verb}`)
  }
}

/** Runs a `shows`, `finds`, `failures` or `unread` step. */
export async function checkChat(
  roost: Roost,
  chat: string,
  verb: string,
  args: string[],
): Promise<void> {
  if (verb === 'shows')
    return assert.deepEqual((await roost.getMessages(chat, 100)).map(describe), args)
  if (verb === 'finds')
    return assert.equal((await roost.search(args[0] ?? '', 100)).length, Number(args[1]))
  if (verb === 'failures') {
    const failures = await roost.getFailures()
    return assert.deepEqual(
      failures.map(({ action, code, reason }) => `${action}:${reason ?? Code[code]}`),
      args,
    )
  }
  const { unread, isMessageRequest, hasLeft } = await roost.getChat(chat)
  assert.deepEqual(
    [`${unread}`, isMessageRequest && 'request', hasLeft && 'left'].filter(Boolean),
    args,
  )
}

function toNotice(chat: string, seq: bigint, [type = '', arg = '', user]: string[]): Envelope {
  const notice = create(NoticeSchema, {
    notice:
      type === 'read'
        ? {
            case: 'read',
            value: { from: chat, upTo: cursor(BigInt(arg)), isPrivate: user === 'private' },
          }
        : { case: 'groupChanged', value: { group: chat, by: arg, [type]: [user] } },
  })
  const envelope = { kind: Kind.NOTICE, body: toBinary(NoticeSchema, notice) }
  return type === 'read' ? envelope : { ...envelope, group: chat, messageRef: messageRef(seq) }
}

function describe({ author, content, isEdited, reply, reactions, status }: Message): string {
  const type =
    content.type === 'gap' && content.isRollback ? 'rollback' : content.type.replace('Changed', '')
  const parts = [
    `${author}:${content.type === 'text' ? content.text : `(${type})`}`,
    isEdited && 'edited',
    reply && `>${reply.author}:${reply.text}`,
    ...Object.entries(reactions)
      .map((pair) => pair.join('='))
      .sort(),
    status?.type === 'rejected' ? (status.reason ?? Code[status.code]) : status?.type.toUpperCase(),
  ]
  return parts.filter(Boolean).join(',')
}
