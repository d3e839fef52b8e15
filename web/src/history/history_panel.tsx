/** The settings panel that exports, imports and requests the chat history. */

import { type FormEvent, type ReactNode, useEffect, useRef, useState } from 'react'
import { ArchiveError, PASSPHRASE_LENGTH_MIN } from 'roost-sdk-js'
import { ErrorMessage, useAsyncAction } from '../components/async_action'
import { Field } from '../components/form'
import { Icon } from '../components/icon'
import { Panel } from '../components/panel'
import { Row } from '../components/row'
import { saveBlob } from '../conversation/downloaded_files'
import { useRoost } from '../hooks'
import { errorMessage } from '../i18n/error_messages'
import { strings } from '../i18n/history'
import { navigate, panelPath } from '../routes'

export function HistoryPanel(): ReactNode {
  const roost = useRoost()
  const action = useAsyncAction()
  const input = useRef<HTMLInputElement>(null)
  const [form, setForm] = useState<{ file?: File }>()
  const [result, setResult] = useState('')
  const closeForm = (result: string): void => {
    setForm(undefined)
    setResult(result)
  }
  const request = async (): Promise<void> => {
    await roost.requestHistory()
    navigate('#')
  }
  return (
    <Panel title={strings.chatHistory} backTo={panelPath('settings')}>
      {form ? (
        <PassphraseForm file={form.file} onClose={closeForm} />
      ) : (
        <>
          <p className="lead">{strings.chatHistoryHint}</p>
          <ul className="rows">
            <Row icon="download" name={strings.exportChats} onPress={() => setForm({})} />
            <Row icon="file" name={strings.importChats} onPress={() => input.current?.click()} />
            <Row icon="laptop" name={strings.requestChats} onPress={() => action.run(request)} />
          </ul>
          <input
            ref={input}
            type="file"
            hidden
            onChange={({ currentTarget: { files } }) => files?.[0] && setForm({ file: files[0] })}
          />
          <ErrorMessage text={action.error} />
          {result && (
            <p className="banner" role="status">
              <Icon name="verified" />
              {result}
            </p>
          )}
        </>
      )}
    </Panel>
  )
}

/** Imports `file`, or exports if there is none. `onClose` receives a message for the user. */
function PassphraseForm(props: { file?: File; onClose: (result: string) => void }): ReactNode {
  const { file, onClose } = props
  const roost = useRoost()
  const action = useAsyncAction((error) =>
    error instanceof ArchiveError ? strings.archiveErrors[error.problem] : errorMessage(error),
  )
  const [passphrase, setPassphrase] = useState('')
  const [progress, setProgress] = useState(0)
  useEffect(
    () =>
      roost.subscribe((event) => event.type === 'archiveProgress' && setProgress(event.fraction)),
    [roost],
  )
  const run = async (): Promise<void> => {
    if (file) {
      await roost.importHistory(file, passphrase.trim())
      return onClose(strings.chatsImported)
    }
    const name = `roost-${new Date().toISOString().slice(0, 10)}.roost`
    saveBlob(await roost.exportHistory(passphrase.trim()), name)
    onClose(strings.chatsExported(name))
  }
  const submit = (event: FormEvent): void => {
    event.preventDefault()
    setProgress(0)
    action.run(run)
  }
  const label = file ? strings.import : strings.export
  const isLongEnough = passphrase.trim().length >= (file ? 1 : PASSPHRASE_LENGTH_MIN)
  return (
    <form className="fields" onSubmit={submit}>
      <p className="lead">{file ? strings.importHint(file.name) : strings.exportHint}</p>
      <Field
        label={file ? strings.passphrase : strings.newPassphrase(PASSPHRASE_LENGTH_MIN)}
        value={passphrase}
        onChange={setPassphrase}
        input={{ autoFocus: true, autoComplete: 'off', autoCapitalize: 'none', spellCheck: false }}
      />
      {!file && (
        <p className="warning">
          <Icon name="info" />
          <span>{strings.passphraseWarning}</span>
        </p>
      )}
      {action.isBusy && <progress value={progress} aria-label={label} />}
      <ErrorMessage text={action.error} />
      <button
        type="submit"
        className="button primary wide"
        disabled={action.isBusy || !isLongEnough}
      >
        {label}
      </button>
      <button
        type="button"
        className="button wide"
        disabled={action.isBusy}
        onClick={() => onClose('')}
      >
        {strings.cancel}
      </button>
    </form>
  )
}
