//! Users who sign up, guess PINs, link devices and lose them. The invariants are checked against
//! the responses that the users receive.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use futures::future::try_join_all;
use roost_client::{AttachOptions, Client, Code, Credentials, Error};
use tokio::sync::watch;
use tokio::time::sleep;

use roost_test_harness::accounts_client::{Accounts, PinRequest};
use roost_test_harness::fake_sms_inbox::SmsInbox;
use roost_test_harness::test_cluster::{Servers, poll_until, with_timeout};

/// Maximum number of wrong PINs per PIN request.
const PIN_ATTEMPTS_MAX: usize = 5;
/// Maximum number of SMS messages per phone number in 24 hours.
const DAILY_SMS_MAX: usize = 10;

/// Timeout for each step, including the time to recover from a fault.
const STEP_TIMEOUT: Duration = Duration::from_secs(180);
/// Delay between rounds.
const ROUND_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of rounds.
const ROUNDS_MAX: usize = 200;
/// Number of accounts created concurrently.
const CONCURRENT_SIGN_UPS: usize = 4;

/// Minimum numbers of accounts, wrong PINs, linked devices and rejected PIN requests for a run to
/// be meaningful.
const ACCOUNTS_MIN: usize = 10;
const WRONG_PINS_MIN: usize = 2 * PIN_ATTEMPTS_MAX;
const LINKED_DEVICES_MIN: usize = 5;
const REJECTED_REQUESTS_MIN: usize = 2;

/// A workload of new users who sign up.
#[derive(Debug)]
pub struct SignUpWorkload<'a> {
    /// The inbox that receives the users' SMS messages.
    pub sms_inbox: &'a SmsInbox,
    /// The nodes that sessions connect to.
    pub servers: &'a Servers,
    /// One client per source network. There are more than `DAILY_SMS_MAX` networks.
    pub clients: Vec<Accounts>,
    /// Counter for generating unique phone numbers.
    pub next_number: AtomicU32,
}

/// An account at the end of a round, with exactly one device.
#[derive(Debug)]
struct Account {
    device: Credentials,
    /// Devices that were removed or replaced.
    revoked: Vec<Credentials>,
}

impl SignUpWorkload<'_> {
    /// Repeats until `stop` is set, at most [`ROUNDS_MAX`] times, then rechecks every account.
    ///
    /// # Errors
    /// Fails if a response is wrong or does not arrive in time, or if too few users succeeded.
    pub async fn run(&self, stop: watch::Receiver<bool>) -> Result<()> {
        tokio::select! {
            () = self.sms_inbox.receive() => Ok(()),
            result = self.run_users(&stop) => result,
        }
    }

    async fn run_users(&self, stop: &watch::Receiver<bool>) -> Result<()> {
        let owners = (0..CONCURRENT_SIGN_UPS)
            .map(|_| repeat(stop, async || self.run_account_lifecycle().await));
        let (owners, wrong_pin_count, rejected_count) = futures::try_join!(
            async { try_join_all(owners).await.context("account owner") },
            async {
                let guesses = repeat(stop, async || self.guess_pins().await);
                guesses.await.context("attacker guessing PINs")
            },
            async {
                let floods = repeat(stop, async || self.flood_pin_requests().await);
                floods.await.context("attackers requesting PINs")
            }
        )?;
        let accounts: Vec<Account> = owners.into_iter().flatten().collect();
        for account in &accounts {
            self.check_account(account)
                .await
                .context("final account check after all faults")?;
        }
        let sms_count = self.sms_inbox.max_sms_per_phone();
        ensure!(
            sms_count <= DAILY_SMS_MAX,
            "{sms_count} SMS messages were sent to one number"
        );
        let wrong_pin_count = wrong_pin_count.iter().sum();
        let rejected_count = rejected_count.iter().sum();
        let linked = accounts
            .iter()
            .filter(|account| account.has_linked_device());
        check_totals([
            (accounts.len(), ACCOUNTS_MIN, "accounts"),
            (linked.count(), LINKED_DEVICES_MIN, "linked devices"),
            (wrong_pin_count, WRONG_PINS_MIN, "wrong PINs"),
            (
                rejected_count,
                REJECTED_REQUESTS_MIN,
                "rejected PIN requests",
            ),
        ])
    }

    fn new_phone_number(&self) -> String {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        format!("+49151{number:08}")
    }

    /// Requests a PIN and waits for its SMS. Returns `None` if the response was lost; the caller
    /// then abandons the phone number, because the number may receive more than one PIN.
    async fn request_pin(&self, phone: &str, index: usize) -> Result<Option<(PinRequest, String)>> {
        // Use a different network each time, because a network must wait between requests for the
        // same number.
        let Some(request) = self.clients[index].request_pin(phone).await else {
            return Ok(None);
        };
        let request = request.map_err(rejection_error)?;
        let pin = self.sms_inbox.wait_for_pin(phone, index).await?;
        Ok(Some((request, pin)))
    }

    /// Runs the lifecycle of an account: registers its first device, links and removes another
    /// device, and moves the account to a new phone.
    async fn run_account_lifecycle(&self) -> Result<Option<Account>> {
        let phone = self.new_phone_number();
        let Some(device) = self.register(&phone, "phone", 0).await? else {
            return Ok(None);
        };
        let mut account = Account {
            device,
            revoked: Vec::new(),
        };
        self.check_account(&account).await?;
        if let Some(linked) = self.link_device(&account.device).await? {
            self.remove_device(&account.device, &linked).await?;
            account.revoked.push(linked);
        }
        if let Some(new_device) = self.register(&phone, "new-phone", 1).await? {
            let replaced = std::mem::replace(&mut account.device, new_device);
            account.revoked.push(replaced);
        }
        self.check_account(&account).await?;
        Ok(Some(account))
    }

    /// Registers a phone number that has been registered `index` times before. Returns `None` if a
    /// response was lost.
    async fn register(&self, phone: &str, name: &str, index: usize) -> Result<Option<Credentials>> {
        let Some((request, pin)) = self.request_pin(phone, index).await? else {
            return Ok(None);
        };
        let key = Credentials::generate_key();
        let registration = self.clients[0].verify_pin(&request, &pin, name, &key);
        let registration = registration.await?.map_err(rejection_error)?;
        Ok(Some(Credentials {
            user: request.user,
            device: registration.device,
            device_name: name.to_owned(),
            key,
        }))
    }

    /// Submits the same link code from several devices concurrently and returns the device that was
    /// added. Returns `None` if this code was replaced because an earlier request to create a code,
    /// which appeared to be lost, was applied late.
    async fn link_device(&self, owner: &Credentials) -> Result<Option<Credentials>> {
        let client = &self.clients[0];
        let code = client
            .create_link_code(owner)
            .await?
            .map_err(rejection_error)?;
        let names = ["laptop", "tablet", "television"];
        let devices = names.map(|name| Credentials {
            device_name: name.to_owned(),
            key: Credentials::generate_key(),
            ..owner.clone()
        });
        let link_attempts = devices.into_iter().map(|device| async {
            let response = client.link_device(&owner.user, &code, &device.device_name, &device.key);
            let added = response.await?.ok();
            anyhow::Ok(added.map(|added| Credentials {
                device: added.device,
                ..device
            }))
        });
        let linked = try_join_all(link_attempts).await?;
        let mut linked: Vec<Credentials> = linked.into_iter().flatten().collect();
        ensure!(
            linked.len() <= 1,
            "a single link code added {} devices",
            linked.len()
        );
        self.check_devices(owner, 1 + linked.len()).await?;
        Ok(linked.pop())
    }

    /// Removes a device that has open sessions.
    async fn remove_device(&self, owner: &Credentials, device: &Credentials) -> Result<()> {
        let options = self.servers.options(device);
        let sessions = [
            Client::connect(options.clone())?,
            Client::connect(options.attach(AttachOptions::default()))?,
        ];
        for session in &sessions {
            with_timeout(
                STEP_TIMEOUT,
                "a linked device's session to be ready",
                session.ready(),
            )
            .await??;
        }
        let removal = self.clients[0].remove_device(owner, &device.device_name);
        removal.await?.map_err(rejection_error)?;
        for session in &sessions {
            let end_reason = with_timeout(
                STEP_TIMEOUT,
                "a removed device's session to close",
                session.ended(),
            );
            let end_reason = end_reason.await?;
            ensure!(
                matches!(end_reason, Error::Unauthenticated(_)),
                "{end_reason}"
            );
        }
        Ok(())
    }

    /// Checks that exactly one device of an account can log in.
    async fn check_account(&self, account: &Account) -> Result<()> {
        self.check_devices(&account.device, 1).await?;
        for device in &account.revoked {
            let response = self.clients[0].list_devices(device).await?;
            let is_revoked = matches!(
                response,
                Err(Code::Unauthenticated | Code::RegisteredElsewhere)
            );
            ensure!(
                is_revoked,
                "a call from a revoked device was not rejected: {response:?}"
            );
            let client = Client::connect(self.servers.options(device))?;
            let ready = with_timeout(
                STEP_TIMEOUT,
                "a revoked device to be rejected",
                client.ready(),
            )
            .await?;
            ensure!(ready.is_err(), "a revoked device was able to log in");
        }
        Ok(())
    }

    async fn check_devices(&self, owner: &Credentials, expected: usize) -> Result<()> {
        let devices = self.clients[0]
            .list_devices(owner)
            .await?
            .map_err(rejection_error)?;
        let actual = devices.len();
        ensure!(
            actual == expected,
            "found {actual} devices, expected {expected}"
        );
        let caller = devices.iter().find(|device| device.is_caller);
        ensure!(caller.is_some_and(|caller| caller.device == owner.device));
        Ok(())
    }

    /// Submits nine wrong PINs concurrently, across all nodes, and then the correct one. Returns
    /// the number of `WRONG_PIN` responses.
    async fn guess_pins(&self) -> Result<Option<usize>> {
        let Some((request, correct_pin)) = self.request_pin(&self.new_phone_number(), 0).await?
        else {
            return Ok(None);
        };
        let key = Credentials::generate_key();
        let submit = async |pin: String| {
            let response = self.clients[0].verify_pin(&request, &pin, "phone", &key);
            match response.await? {
                Ok(_) => Err(anyhow!("registered without a valid PIN")),
                Err(code) => Ok(code),
            }
        };
        let codes = try_join_all(wrong_pins(&correct_pin).map(&submit)).await?;
        let wrong_pin_count = codes.iter().filter(|code| **code == Code::WrongPin).count();
        ensure!(
            wrong_pin_count <= PIN_ATTEMPTS_MAX,
            "one PIN request allowed {wrong_pin_count} attempts"
        );
        let final_code = submit(correct_pin).await?;
        ensure!(
            final_code == Code::PinExpired,
            "expected the correct PIN to have expired, got {final_code:?}"
        );
        Ok(Some(wrong_pin_count))
    }

    /// Requests a PIN for the same phone number from every network. Returns the number of
    /// rejections.
    async fn flood_pin_requests(&self) -> Result<Option<usize>> {
        let phone = self.new_phone_number();
        let requests = self.clients.iter().map(|client| {
            let request = async || Ok(client.request_pin(&phone).await);
            poll_until(STEP_TIMEOUT, "a response to the PIN request", request)
        });
        let responses = try_join_all(requests).await?;
        let rejections: Vec<Code> = responses.into_iter().filter_map(Result::err).collect();
        let is_rate_limited = rejections.iter().all(|code| *code == Code::TooManyRequests);
        ensure!(
            is_rate_limited,
            "PIN requests were rejected with {rejections:?}"
        );
        let accepted = self.clients.len() - rejections.len();
        ensure!(
            accepted <= DAILY_SMS_MAX,
            "{accepted} PIN requests were accepted for one phone number"
        );
        Ok(Some(rejections.len()))
    }
}

impl Account {
    fn has_linked_device(&self) -> bool {
        let mut revoked = self.revoked.iter();
        revoked.any(|device| !device.device_name.ends_with("phone"))
    }
}

/// Repeats a round until `stop` is set, at most [`ROUNDS_MAX`] times. Returns the results of the
/// completed rounds.
async fn repeat<T>(
    stop: &watch::Receiver<bool>,
    round: impl AsyncFn() -> Result<Option<T>>,
) -> Result<Vec<T>> {
    let mut results = Vec::new();
    for _ in 0..ROUNDS_MAX {
        if *stop.borrow() {
            break;
        }
        results.extend(round().await?);
        sleep(ROUND_DELAY).await;
    }
    Ok(results)
}

/// Returns all PINs that differ from the correct one only in the first digit.
fn wrong_pins(correct_pin: &str) -> impl Iterator<Item = String> {
    let (first, rest) = correct_pin.split_at(1);
    ('0'..='9')
        .filter(move |digit| !first.starts_with(*digit))
        .map(move |digit| format!("{digit}{rest}"))
}

fn check_totals(totals: [(usize, usize, &str); 4]) -> Result<()> {
    for (actual, min, description) in totals {
        ensure!(
            actual >= min,
            "only {actual} {description}, expected at least {min}"
        );
    }
    Ok(())
}

fn rejection_error(code: Code) -> anyhow::Error {
    anyhow!("rejected with {}", code.as_str_name())
}
