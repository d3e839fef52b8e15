import { type FormEvent, type ReactNode, useId, useState } from 'react'
import { strings } from '../i18n'

/** A form for editing a name. */
export function NameForm(props: {
  label: string
  name: string
  isBusy: boolean
  /** Whether the name may be empty. */
  isOptional?: boolean
  onSave: (name: string) => void
}): ReactNode {
  const { label, name, isBusy, isOptional, onSave } = props
  const [editedName, setEditedName] = useState<string>()
  const trimmedName = (editedName ?? name).trim()
  const save = (event: FormEvent): void => {
    event.preventDefault()
    onSave(trimmedName)
  }
  return (
    <form className="name-form" onSubmit={save}>
      <Field
        label={label}
        value={editedName ?? name}
        onChange={setEditedName}
        input={{ maxLength: 60, dir: 'auto' }}
      />
      <button
        type="submit"
        className="button"
        disabled={isBusy || !(trimmedName || isOptional) || trimmedName === name}
      >
        {strings.save}
      </button>
    </form>
  )
}

/** A labeled input. */
export function Field(props: {
  label: string
  value: string
  onChange: (value: string) => void
  variant?: string
  input?: React.InputHTMLAttributes<HTMLInputElement>
}): ReactNode {
  const { label, value, onChange, variant = '', input } = props
  const id = useId()
  return (
    <div className={`form-field ${variant}`}>
      <label htmlFor={id}>{label}</label>
      <span>
        <input
          id={id}
          value={value}
          onChange={(event) => onChange(event.target.value)}
          {...input}
        />
      </span>
    </div>
  )
}
