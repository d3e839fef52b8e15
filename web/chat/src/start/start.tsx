/** The first minutes: is there another device, which number, and its PIN. */

import { type FormEvent, type ReactNode, useEffect, useId, useMemo, useState } from 'react'
import { Code, type PinRequest, Refusal } from 'roost-client'
import { Brand, Icon } from '../parts/icon'
import { browserName, spaced } from '../names'
import { reasonOf } from '../parts/refusal'
import { Failure, Field, useWork } from '../parts/room'
import { goInstead, linkOffered } from '../place'
import { SignOut } from '../rooms/leave'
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
  const user = useRoost().account?.user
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
          {step.is === 'first' && (user ? <SignInAgain user={user} onChoose={setStep} /> : <First onChoose={setStep} />)}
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
  const user = useRoost().account?.user
  const isOffered = (): boolean => linkOffered() !== undefined && (!user || linkOffered()?.user === user)
  const kept = (): Step => (history.state as { step?: Step } | null)?.step ?? { is: isOffered() ? 'link' : 'first' }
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

function Choice({ icon, title, hint, onPress }: { icon: string; title: string; hint: string; onPress: () => void }): ReactNode {
  return (
    <button type="button" onClick={onPress}>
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
}

function First({ onChoose }: { onChoose: (step: Step) => void }): ReactNode {
  return (
    <>
      <h1>{words.elsewhere}</h1>
      <p className="lead">{words.elsewhereHint}</p>
      <nav className="choice">
        <Choice icon="phone" title={words.yesAdd} hint={words.yesAddHint} onPress={() => onChoose({ is: 'link' })} />
        <Choice icon="seed" title={words.noFirst} hint={words.noFirstHint} onPress={() => onChoose({ is: 'number' })} />
      </nav>
      <p className="foot">{words.notEncrypted}</p>
    </>
  )
}

/** The first step for a browser that was removed from its account, and still has its chats. */
function SignInAgain({ user, onChoose }: { user: string; onChoose: (step: Step) => void }): ReactNode {
  const [isLeaving, setLeaving] = useState(false)
  return (
    <>
      <h1>{words.startAgain}</h1>
      <p className="lead">{words.chatsStay(`\u2066${spaced(user).replaceAll(' ', '\u00a0')}\u2069`)}</p>
      <nav className="choice">
        <Choice icon="phone" title={words.withCode} hint={words.yesAddHint} onPress={() => onChoose({ is: 'link' })} />
        <Choice icon="seed" title={words.withPin} hint={words.withPinHint} onPress={() => onChoose({ is: 'number' })} />
        <Choice icon="bin" title={words.otherNumber} hint={words.otherNumberHint} onPress={() => setLeaving(true)} />
      </nav>
      <p className="foot">
        <a href="#">{words.backToChats}</a>
      </p>
      {isLeaving && <SignOut onClose={() => setLeaving(false)} />}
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
  const work = useWork((error) => (error instanceof Refusal && error.code === Code.INVALID ? words.noSuchNumber : reasonOf(error)))
  const user = roost.account?.user
  const [phone, setPhone] = useState(user ?? '')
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
        {!user && <Country value={country} onChange={setCountry} />}
        <Field label={words.phoneNumber} value={phone} onChange={setPhone} input={{ ...NUMBER, readOnly: user !== undefined }} />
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
        const isBack = roost.isRemoved
        await roost.signUp(request, pin.trim(), deviceName(), lock)
        if (isBack) goInstead('#')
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
  const user = roost.account?.user
  // The chats of this browser belong to one account.
  const offered = [linkOffered()].find((link) => !user || link?.user === user)
  const [country, setCountry] = useState(countryHere)
  const [phone, setPhone] = useState(user ?? offered?.user ?? '')
  const [code, setCode] = useState(offered?.code ?? '')
  const submit = (event: FormEvent): void => {
    event.preventDefault()
    // Codes are Base32, which has no 0, 1 or 8.
    const typed = code.replace(/[^a-z0-9]/gi, '').toUpperCase().replaceAll('0', 'O').replaceAll('1', 'I').replaceAll('8', 'B')
    work.run(async () => {
      await roost.link(phone.trim(), typed, deviceName(), country)
      if (offered || user) goInstead('#')
      await addGroups(roost)
    })
  }
  const input = { autoComplete: 'off', spellCheck: false, required: true, placeholder: words.codeHint }
  return (
    <>
      <h1>{words.linkHere}</h1>
      <p className="lead">{offered ? words.linkOffered(`\u2066${(spaced(offered.user) || offered.user).slice(0, 70).replaceAll(' ', '\u00a0')}\u2069`) : words.linkHereHint}</p>
      <form className="fields" onSubmit={submit}>
        {!user && !offered && <Country value={country} onChange={setCountry} />}
        <Field label={words.phoneNumber} value={phone} onChange={setPhone} input={{ ...NUMBER, readOnly: user !== undefined }} />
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
