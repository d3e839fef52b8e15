/** Search within a chat. The timeline scrolls to one result at a time, starting with the newest. */

import { type KeyboardEvent, type ReactNode, useEffect, useState } from 'react'
import { getText, type Roost } from 'roost-sdk-js'
import { findMatch } from '../chat_list/chat_list'
import { Icon, IconButton } from '../components/icon'
import { bySortKey, useQuery } from '../hooks'
import { strings } from '../i18n'
import { currentChat, replaceRoute, searchResultPath } from '../routes'

const RESULTS_MAX = 999

export function ChatSearch({ chat, onClose }: { chat: string; onClose: () => void }): ReactNode {
  const [{ text, index }, setSearch] = useState({ text: '', index: 0 })
  const query = text.trim()
  const search = async (roost: Roost, signal: AbortSignal) =>
    query
      ? (await roost.search(query, RESULTS_MAX, chat, signal)).sort((a, b) => bySortKey(b, a))
      : undefined
  // New messages must not move the user to another result.
  const results = useQuery(query, search)
  const result = results?.[index]
  const path =
    result && searchResultPath(chat, result.localId, findMatch(getText(result.content), query))
  useEffect(() => {
    if (path && currentChat() === chat) replaceRoute(path)
  }, [path, chat])
  const move = (step: number): void => {
    if (results?.[index + step]) setSearch({ text, index: index + step })
  }
  const handleKeyDown = ({ key, shiftKey }: KeyboardEvent): void => {
    if (key === 'Escape') onClose()
    if (key === 'Enter') move(shiftKey ? -1 : 1)
  }
  return (
    <header className="top-bar tool-bar">
      <IconButton icon="close" label={strings.close} onPress={onClose} />
      <label className="search">
        <Icon name="search" />
        <input
          type="search"
          // biome-ignore lint/a11y/noAutofocus: the user has just asked to search
          autoFocus
          aria-label={strings.searchChat}
          placeholder={strings.searchChat}
          value={text}
          onChange={({ target }) => setSearch({ text: target.value, index: 0 })}
          onKeyDown={handleKeyDown}
        />
        <small className="numeric" role="status">
          {results && strings.progress(`${result ? index + 1 : 0}`, `${results.length}`)}
        </small>
      </label>
      <IconButton
        icon="next"
        variant="up"
        label={strings.olderResult}
        isDisabled={!results?.[index + 1]}
        onPress={() => move(1)}
      />
      <IconButton
        icon="next"
        variant="down"
        label={strings.newerResult}
        isDisabled={index === 0}
        onPress={() => move(-1)}
      />
    </header>
  )
}
