/** Onboarding: link to an existing device, or sign up with a phone number and PIN. */

import { type FormEvent, type ReactNode, useEffect, useId, useMemo, useState } from 'react'
import { Code, type PinRequest, ServerError } from 'roost-sdk-js'
import { ErrorMessage, useAsyncAction } from '../components/async_action'
import { Field } from '../components/form'
import { Brand, Icon } from '../components/icon'
import { browserName, formatPhoneNumber } from '../display_names'
import { useProfile, useRoost } from '../hooks'
import { strings } from '../i18n'
import { errorMessage } from '../i18n/error_messages'
import { SignOutDialog } from '../panels/sign_out'
import { parseDeviceLink, replaceRoute } from '../routes'
import { defaultCountry, listCountries } from './countries'

type Step =
  | { type: 'first' }
  | { type: 'number' }
  | { type: 'pin'; request: PinRequest; hasLock: boolean }
  | { type: 'link' }

/** `onMethod` reports whether the user is signing up with a PIN rather than linking a device. */
export function Onboarding({ onMethod }: { onMethod: (isSignUp: boolean) => void }): ReactNode {
  const [step, setStep] = useStep()
  const user = useRoost().account?.user
  const [isReturning] = useState(user !== undefined)
  const isSignUp = step.type === 'pin' && !isReturning
  useEffect(() => onMethod(isSignUp), [onMethod, isSignUp])
  return (
    <Layout>
      {step.type === 'first' &&
        (user ? (
          <SignInAgainStep user={user} onSelect={setStep} />
        ) : (
          <WelcomeStep onSelect={setStep} />
        ))}
      {step.type === 'number' && <PhoneNumberStep onNext={setStep} />}
      {step.type === 'pin' && <PinStep step={step} onNext={setStep} />}
      {step.type === 'link' && <LinkDeviceStep onNext={setStep} />}
    </Layout>
  )
}

/** The last step of signing up. The account already exists, so the step can be skipped. */
export function NameStep({ onDone }: { onDone: () => void }): ReactNode {
  const roost = useRoost()
  const action = useAsyncAction()
  const currentName = useProfile(roost.account?.user ?? '')?.name ?? ''
  const [name = currentName, setName] = useState<string>()
  const submit = (event: FormEvent): void => {
    event.preventDefault()
    action.run(() => roost.setProfile({ name: name.trim() }).then(onDone))
  }
  const input = { autoFocus: true, autoComplete: 'name', maxLength: 60, dir: 'auto' }
  return (
    <Layout>
      <h1>{strings.nameQuestion}</h1>
      <p className="lead">{strings.yourNameHint}</p>
      <form className="fields" onSubmit={submit}>
        <Field label={strings.yourName} value={name} onChange={setName} input={input} />
        <ErrorMessage text={action.error} />
        <button
          type="submit"
          className="button primary wide"
          disabled={action.isBusy || !name.trim()}
        >
          {strings.continue}
        </button>
      </form>
      <p className="footnote">
        <button type="button" className="link-button" onClick={onDone}>
          {strings.skip}
        </button>
      </p>
    </Layout>
  )
}

function Layout({ children }: { children: ReactNode }): ReactNode {
  return (
    <div className="onboarding">
      <header className="hero">
        <img src="dusk.svg" alt="" />
        <p>{strings.tagline}</p>
      </header>
      <main className="steps">
        <section className="step">
          <span className="brand">
            <Brand />
          </span>
          {children}
        </section>
      </main>
    </div>
  )
}

/**
 * Keeps the step in the browser history, so that the back button works and the step survives if a
 * phone reloads the page while the user reads the SMS.
 */
function useStep(): [Step, (step: Step) => void] {
  const user = useRoost().account?.user
  const hasDeviceLink = (): boolean =>
    parseDeviceLink() !== undefined && (!user || parseDeviceLink()?.user === user)
  const savedStep = (): Step =>
    (history.state as { step?: Step } | null)?.step ?? { type: hasDeviceLink() ? 'link' : 'first' }
  const [step, setStep] = useState(savedStep)
  // biome-ignore lint/correctness/useExhaustiveDependencies: subscribes once, on mount
  useEffect(() => {
    const handlePopState = (): void => setStep(savedStep())
    addEventListener('popstate', handlePopState)
    return () => removeEventListener('popstate', handlePopState)
  }, [])
  const goToStep = (step: Step): void => {
    history.pushState({ step }, '')
    setStep(step)
  }
  return [step, goToStep]
}

function ChoiceButton({
  icon,
  title,
  hint,
  onPress,
}: {
  icon: string
  title: string
  hint: string
  onPress: () => void
}): ReactNode {
  return (
    <button type="button" onClick={onPress}>
      <span className="icon-tile">
        <Icon name={icon} />
      </span>
      <span>
        <b>{title}</b>
        <small>{hint}</small>
      </span>
      <Icon name="next" flipInRtl />
    </button>
  )
}

function WelcomeStep({ onSelect }: { onSelect: (step: Step) => void }): ReactNode {
  return (
    <>
      <h1>{strings.otherDeviceQuestion}</h1>
      <p className="lead">{strings.otherDeviceHint}</p>
      <nav className="choice">
        <ChoiceButton
          icon="phone"
          title={strings.addBrowser}
          hint={strings.addBrowserHint}
          onPress={() => onSelect({ type: 'link' })}
        />
        <ChoiceButton
          icon="seed"
          title={strings.firstDevice}
          hint={strings.firstDeviceHint}
          onPress={() => onSelect({ type: 'number' })}
        />
      </nav>
      <p className="footnote">
        {HAS_ENCRYPTION ? strings.encryptionIsShown : strings.notEncrypted}
      </p>
    </>
  )
}

/** The first step for a browser that was removed from its account but still has its chats. */
function SignInAgainStep({
  user,
  onSelect,
}: {
  user: string
  onSelect: (step: Step) => void
}): ReactNode {
  const [isSigningOut, setSigningOut] = useState(false)
  return (
    <>
      <h1>{strings.signInAgain}</h1>
      <p className="lead">
        {strings.chatsKept(`\u2066${formatPhoneNumber(user).replaceAll(' ', '\u00a0')}\u2069`)}
      </p>
      <nav className="choice">
        <ChoiceButton
          icon="phone"
          title={strings.withCode}
          hint={strings.addBrowserHint}
          onPress={() => onSelect({ type: 'link' })}
        />
        <ChoiceButton
          icon="seed"
          title={strings.withPin}
          hint={strings.withPinHint}
          onPress={() => onSelect({ type: 'number' })}
        />
        <ChoiceButton
          icon="trash"
          title={strings.otherNumber}
          hint={strings.otherNumberHint}
          onPress={() => setSigningOut(true)}
        />
      </nav>
      <p className="footnote">
        {/* biome-ignore lint/a11y/useValidAnchor: "#" is the route of the chat list */}
        <a href="#">{strings.backToChats}</a>
      </p>
      {isSigningOut && <SignOutDialog onClose={() => setSigningOut(false)} />}
    </>
  )
}

function BackLink({ to, onNext }: { to: Step; onNext: (step: Step) => void }): ReactNode {
  return (
    <p className="footnote">
      <button type="button" className="link-button" onClick={() => onNext(to)}>
        {strings.back}
      </button>
    </p>
  )
}

const PHONE_INPUT = {
  type: 'tel',
  dir: 'ltr',
  autoComplete: 'tel',
  autoFocus: true,
  required: true,
}

function CountrySelect({
  value,
  onChange,
}: {
  value: string
  onChange: (country: string) => void
}): ReactNode {
  const id = useId()
  const countries = useMemo(listCountries, [])
  return (
    <div className="form-field">
      <label htmlFor={id}>{strings.country}</label>
      <span>
        <select id={id} value={value} onChange={(event) => onChange(event.target.value)}>
          {countries.map(({ id, name }) => (
            <option key={id} value={id}>
              {name}
            </option>
          ))}
        </select>
      </span>
    </div>
  )
}

const phoneErrorMessage = (error: unknown): string =>
  error instanceof ServerError && error.code === Code.INVALID
    ? strings.invalidNumber
    : errorMessage(error)

function PhoneNumberStep({ onNext }: { onNext: (step: Step) => void }): ReactNode {
  const roost = useRoost()
  const action = useAsyncAction(phoneErrorMessage)
  const user = roost.account?.user
  const [phone, setPhone] = useState(user ?? '')
  const [country, setCountry] = useState(defaultCountry)
  const submit = (event: FormEvent): void => {
    event.preventDefault()
    action.run(async () =>
      onNext({ type: 'pin', request: await roost.requestPin(phone, country), hasLock: false }),
    )
  }
  return (
    <>
      <h1>{strings.yourNumber}</h1>
      <p className="lead">{strings.yourNumberHint}</p>
      <form className="fields" onSubmit={submit}>
        {!user && <CountrySelect value={country} onChange={setCountry} />}
        <Field
          label={strings.phoneNumber}
          value={phone}
          onChange={setPhone}
          input={{ ...PHONE_INPUT, readOnly: user !== undefined }}
        />
        <ErrorMessage text={action.error} />
        <p className="warning">
          <Icon name="info" />
          <span>
            {strings.signsOutOthers}{' '}
            <button type="button" className="link-button" onClick={() => onNext({ type: 'link' })}>
              {strings.addInstead}
            </button>
          </span>
        </p>
        <button type="submit" className="button primary wide" disabled={action.isBusy}>
          {strings.sendPin}
        </button>
      </form>
      <BackLink to={{ type: 'first' }} onNext={onNext} />
    </>
  )
}

function PinStep({
  step,
  onNext,
}: {
  step: Extract<Step, { type: 'pin' }>
  onNext: (step: Step) => void
}): ReactNode {
  const roost = useRoost()
  const action = useAsyncAction()
  const [pin, setPin] = useState(step.request.developmentPin ?? '')
  const [lock, setLock] = useState('')
  const { request, hasLock } = step
  const submit = (event: FormEvent): void => {
    event.preventDefault()
    action.run(async () => {
      try {
        const isReturning = roost.account?.isRemoved
        await roost.signUp(request, pin.trim(), deviceName(), lock)
        if (isReturning) replaceRoute('#')
      } catch (error) {
        const isLocked = error instanceof ServerError && error.code === Code.LOCKED
        if (isLocked && !hasLock) return onNext({ ...step, hasLock: true })
        throw error
      }
    })
  }
  const input = {
    inputMode: 'numeric',
    autoComplete: 'one-time-code',
    autoFocus: true,
    required: true,
    maxLength: 8,
    // Typing replaces a prefilled or mistyped PIN.
    onFocus: (event: { target: HTMLInputElement }) => event.target.select(),
  } as const
  return (
    <>
      <h1>{strings.enterPin}</h1>
      <p className="lead">
        {strings.pinSentTo} <bdi className="numeric">{formatPhoneNumber(request.user)}</bdi>.{' '}
        <button type="button" className="link-button" onClick={() => onNext({ type: 'number' })}>
          {strings.changeNumber}
        </button>
      </p>
      <form className="fields" onSubmit={submit}>
        <Field label={strings.pin} variant="pin" value={pin} onChange={setPin} input={input} />
        {request.developmentPin && (
          <p className="footnote">{strings.developmentPin(request.developmentPin)}</p>
        )}
        {hasLock && (
          <>
            <Field
              label={strings.lockCode}
              value={lock}
              onChange={setLock}
              input={{ autoFocus: true, autoComplete: 'off' }}
            />
            <p className="footnote">{strings.lockCodeHint}</p>
          </>
        )}
        <ErrorMessage text={action.error} />
        <button type="submit" className="button primary wide" disabled={action.isBusy}>
          {strings.continue}
        </button>
      </form>
    </>
  )
}

function LinkDeviceStep({ onNext }: { onNext: (step: Step) => void }): ReactNode {
  const roost = useRoost()
  const action = useAsyncAction(phoneErrorMessage)
  const user = roost.account?.user
  // Ignore a device link for another user, because this browser's stored chats belong to one
  // account.
  const deviceLink = [parseDeviceLink()].find((link) => !user || link?.user === user)
  const [country, setCountry] = useState(defaultCountry)
  const [phone, setPhone] = useState(user ?? deviceLink?.user ?? '')
  const [code, setCode] = useState(deviceLink?.code ?? '')
  const submit = (event: FormEvent): void => {
    event.preventDefault()
    // Codes are Base32, which has no 0, 1 or 8, so map those digits to the letters they resemble.
    const normalizedCode = code
      .replace(/[^a-z0-9]/gi, '')
      .toUpperCase()
      .replaceAll('0', 'O')
      .replaceAll('1', 'I')
      .replaceAll('8', 'B')
    action.run(async () => {
      await roost.linkDevice(phone.trim(), normalizedCode, deviceName(), country)
      if (deviceLink || user) replaceRoute('#')
      await roost.requestHistory(deviceLink?.secret)
    })
  }
  const input = {
    autoComplete: 'off',
    spellCheck: false,
    required: true,
    placeholder: strings.codeHint,
  }
  return (
    <>
      <h1>{strings.linkThisBrowser}</h1>
      <p className="lead">
        {deviceLink
          ? strings.linkWarning(
              `\u2066${(formatPhoneNumber(deviceLink.user) || deviceLink.user).slice(0, 70).replaceAll(' ', '\u00a0')}\u2069`,
            )
          : strings.linkThisBrowserHint}
      </p>
      <form className="fields" onSubmit={submit}>
        {!user && !deviceLink && <CountrySelect value={country} onChange={setCountry} />}
        <Field
          label={strings.phoneNumber}
          value={phone}
          onChange={setPhone}
          input={{ ...PHONE_INPUT, readOnly: user !== undefined }}
        />
        <Field label={strings.code} variant="code" value={code} onChange={setCode} input={input} />
        <ErrorMessage text={action.error} />
        <button type="submit" className="button primary wide" disabled={action.isBusy}>
          {strings.continue}
        </button>
      </form>
      <BackLink to={{ type: 'first' }} onNext={onNext} />
    </>
  )
}

/**
 * Returns a device name with a random suffix, because device names must be unique within an
 * account.
 */
function deviceName(): string {
  return `${browserName()}-${Math.floor(Math.random() * 900) + 100}`
}
