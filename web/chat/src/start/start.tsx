/** The first minutes: is there another device, which number, and its PIN. */

import { type FormEvent, type ReactNode, useEffect, useId, useMemo, useState } from 'react'
import { Code, type PinRequest, Refusal } from 'roost-client'
import { Brand, Icon } from '../parts/icon'
import { browserName, spaced } from '../names'
import { Failure, Field, useWork } from '../parts/room'
import { goInstead, linkOffered } from '../place'
import { addGroups, useRoost } from '../roost'
import { words } from '../words'
import { countries, countryHere } from './countries'

type Step =
  | { is: 'first' }
  | { is: 'number' }
  | { is: 'pin'; request: PinRequest; hasLock: boolean }
  | { is: 'link' }

export function Start(): ReactNode {
  const [step, setStep] = useStep()
  return (
    <div className="start">
      <header className="view">
        <img src="dusk.svg" alt="" />
        <p>{words.view}</p>
      </header>
      <main className="steps">
        <section className="step" key={step.is}>
          <span className="brand">
            <Brand />
          </span>
          {step.is === 'first' && <First onChoose={setStep} />}
          {step.is === 'number' && <PhoneNumber onNext={setStep} />}
          {step.is === 'pin' && <Pin step={step} onNext={setStep} />}
          {step.is === 'link' && <LinkHere onNext={setStep} />}
        </section>
      </main>
    </div>
  )
}

/** The step is kept in the browser's history: the back button works, and a phone may reload the page while its owner reads the PIN. */
function useStep(): [Step, (step: Step) => void] {
  const kept = (): Step => (history.state as { step?: Step } | null)?.step ?? { is: linkOffered() ? 'link' : 'first' }
  const [step, setStep] = useState(kept)
  useEffect(() => {
    const follow = (): void => setStep(kept())
    addEventListener('popstate', follow)
    return () => removeEventListener('popstate', follow)
  }, [])
  const next = (step: Step): void => {
    history.pushState({ step }, '')
    setStep(step)
  }
  return [step, next]
}

function First({ onChoose }: { onChoose: (step: Step) => void }): ReactNode {
  const choice = (icon: string, title: string, hint: string, step: Step): ReactNode => (
    <button type="button" onClick={() => onChoose(step)}>
      <span className="pad">
        <Icon name={icon} />
      </span>
      <span>
        <b>{title}</b>
        <small>{hint}</small>
      </span>
      <Icon name="next" flips />
    </button>
  )
  return (
    <>
      <h1>{words.elsewhere}</h1>
      <p className="lead">{words.elsewhereHint}</p>
      <nav className="choice">
        {choice('phone', words.yesAdd, words.yesAddHint, { is: 'link' })}
        {choice('seed', words.noFirst, words.noFirstHint, { is: 'number' })}
      </nav>
      <p className="foot">{words.notEncrypted}</p>
    </>
  )
}

function Back({ to, onNext }: { to: Step; onNext: (step: Step) => void }): ReactNode {
  return (
    <p className="foot">
      <button type="button" className="as-link" onClick={() => onNext(to)}>
        {words.back}
      </button>
    </p>
  )
}

const NUMBER = { type: 'tel', dir: 'ltr', autoComplete: 'tel', autoFocus: true, required: true }

function Country({ value, onChange }: { value: string; onChange: (country: string) => void }): ReactNode {
  const id = useId()
  const all = useMemo(countries, [])
  return (
    <div className="entry">
      <label htmlFor={id}>{words.country}</label>
      <span>
        <select id={id} value={value} onChange={(event) => onChange(event.target.value)}>
          {all.map(({ id, name }) => (
            <option key={id} value={id}>
              {name}
            </option>
          ))}
        </select>
      </span>
    </div>
  )
}

function PhoneNumber({ onNext }: { onNext: (step: Step) => void }): ReactNode {
  const roost = useRoost()
  const work = useWork()
  const [phone, setPhone] = useState('')
  const [country, setCountry] = useState(countryHere)
  const submit = (event: FormEvent): void => {
    event.preventDefault()
    work.run(async () => onNext({ is: 'pin', request: await roost.requestPin(phone, country), hasLock: false }))
  }
  return (
    <>
      <h1>{words.yourNumber}</h1>
      <p className="lead">{words.yourNumberHint}</p>
      <form className="fields" onSubmit={submit}>
        <Country value={country} onChange={setCountry} />
        <Field label={words.phoneNumber} value={phone} onChange={setPhone} input={NUMBER} />
        <Failure text={work.error} />
        <p className="warn">
          <Icon name="info" />
          <span>
            {words.signsOutOthers}{' '}
            <button type="button" className="as-link" onClick={() => onNext({ is: 'link' })}>
              {words.addInstead}
            </button>
          </span>
        </p>
        <button className="button go wide" disabled={work.isBusy}>
          {words.sendPin}
        </button>
      </form>
      <Back to={{ is: 'first' }} onNext={onNext} />
    </>
  )
}

function Pin({ step, onNext }: { step: Extract<Step, { is: 'pin' }>; onNext: (step: Step) => void }): ReactNode {
  const roost = useRoost()
  const work = useWork()
  const [pin, setPin] = useState('')
  const [lock, setLock] = useState('')
  const { request, hasLock } = step
  const submit = (event: FormEvent): void => {
    event.preventDefault()
    work.run(async () => {
      try {
        await roost.signUp(request, pin.trim(), deviceName(), lock)
        await addGroups(roost)
      } catch (error) {
        const isLocked = error instanceof Refusal && error.code === Code.LOCKED
        if (isLocked && !hasLock) return onNext({ ...step, hasLock: true })
        throw error
      }
    })
  }
  const input = { inputMode: 'numeric', autoComplete: 'one-time-code', autoFocus: true, required: true, maxLength: 8 } as const
  return (
    <>
      <h1>{words.enterPin}</h1>
      <p className="lead">
        {words.pinSentTo} <bdi className="num">{spaced(request.user)}</bdi>.{' '}
        <button type="button" className="as-link" onClick={() => onNext({ is: 'number' })}>
          {words.changeNumber}
        </button>
      </p>
      <form className="fields" onSubmit={submit}>
        <Field label={words.pin} kind="pin" value={pin} onChange={setPin} input={input} />
        {hasLock && (
          <>
            <Field label={words.lockCode} value={lock} onChange={setLock} input={{ autoFocus: true, autoComplete: 'off' }} />
            <p className="foot">{words.lockCodeHint}</p>
          </>
        )}
        <Failure text={work.error} />
        <button className="button go wide" disabled={work.isBusy}>
          {words.continue}
        </button>
      </form>
    </>
  )
}

function LinkHere({ onNext }: { onNext: (step: Step) => void }): ReactNode {
  const roost = useRoost()
  const work = useWork()
  const offered = linkOffered()
  const [phone, setPhone] = useState(offered?.user ?? '')
  const [code, setCode] = useState(offered?.code ?? '')
  const submit = (event: FormEvent): void => {
    event.preventDefault()
    const typed = code.replace(/[^a-z0-9]/gi, '').toUpperCase()
    work.run(async () => {
      await roost.link(`+${phone.replace(/\D/g, '')}`, typed, deviceName())
      if (offered) goInstead('#')
      await addGroups(roost)
    })
  }
  const input = { autoComplete: 'off', spellCheck: false, required: true, placeholder: words.codeHint }
  return (
    <>
      <h1>{words.linkHere}</h1>
      <p className="lead">{offered ? words.linkOffered : words.linkHereHint}</p>
      <form className="fields" onSubmit={submit}>
        <Field label={words.numberShown} value={phone} onChange={setPhone} input={NUMBER} />
        <Field label={words.code} kind="code" value={code} onChange={setCode} input={input} />
        <Failure text={work.error} />
        <button className="button go wide" disabled={work.isBusy}>
          {words.continue}
        </button>
      </form>
      <Back to={{ is: 'first' }} onNext={onNext} />
    </>
  )
}

/** It ends with a number, because each device of an account has its own name. */
function deviceName(): string {
  return `${browserName()}-${Math.floor(Math.random() * 900) + 100}`
}
