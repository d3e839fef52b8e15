//! `roost account` subcommands for service accounts: tokens and webhooks.

use std::io::Write as _;

use clap::{Subcommand, ValueEnum};
use roost_base::auth::Hash;
use roost_base::config::Token;
use roost_base::ids::UserId;
use roost_proto::admin::ChangeServiceResponse;
use roost_proto::storage::service_change::Change;
use roost_proto::storage::{Scope, ServiceToken, Webhook};

use crate::connection_args::{AdminArgs, ServerArgs, parse_device, parse_user};
use crate::exit_code::{Exit, Failure};
use crate::user::message_output::sanitize;

#[derive(Debug, Subcommand)]
pub(crate) enum Action {
    /// Create and print a token for calling the HTTP API as this service account. The account is
    /// created if it does not exist.
    Token {
        #[command(flatten)]
        token: TokenArgs,
        /// Comma-separated list of scopes to grant.
        #[arg(long, value_delimiter = ',', default_value = "send")]
        scopes: Vec<TokenScope>,
    },
    /// Revoke a service account's token, effective on all nodes at once.
    Revoke(TokenArgs),
    /// Deliver a service account's messages to a webhook, and print the new signing secret. The
    /// account is created if it does not exist.
    Webhook {
        #[command(flatten)]
        service: ServiceArgs,
        /// The webhook URL.
        #[arg(required_unless_present = "off")]
        url: Option<String>,
        /// Disable the webhook. Messages then wait in the service account's queue.
        #[arg(long, conflicts_with = "url")]
        off: bool,
        /// Also deliver events: delivered, read, expired and member_left.
        #[arg(long, conflicts_with = "off")]
        events: bool,
    },
    /// Show a service account's token names, scopes and webhook.
    Service(ServiceArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct ServiceArgs {
    /// The service account name, such as billing.
    #[arg(value_name = "SERVICE", value_parser = parse_user)]
    user: UserId,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct TokenArgs {
    #[command(flatten)]
    service: ServiceArgs,
    /// The token name. A new token replaces any existing token with the same name.
    #[arg(long, value_parser = parse_device, default_value = "default")]
    name: String,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum TokenScope {
    /// Send messages as this service account, read their status, and exchange files.
    Send,
    /// Create, read, suspend and sign out the app's users, and allow pairs of them to chat.
    Users,
    /// Create, read, modify and delete the app's groups.
    Groups,
    /// Delete messages in the app's groups, and mute and ban their members.
    Moderate,
    /// Export the data of the app's users, including stored messages and files.
    Export,
    /// Erase the app's users.
    Erase,
    /// Look up, suspend, sign out and erase any account, including those of phone numbers, and
    /// delete their messages and files.
    Safety,
}

pub(crate) async fn run(action: Action, server: &ServerArgs) -> Result<Exit, Failure> {
    let output = match action {
        Action::Token { token, scopes } => create_token(token, &scopes, server).await?,
        Action::Revoke(token) => revoke(token, server).await?,
        Action::Webhook {
            service,
            url,
            events,
            ..
        } => {
            let webhook = Webhook {
                url: url.unwrap_or_default(),
                salt: rand::random(),
                wants_events: events,
            };
            let response = service.change(Some(Change::Webhook(webhook)), server);
            match response.await?.webhook_secret {
                empty_secret if empty_secret.is_empty() => {
                    format!("disabled the webhook for {}", service.user)
                }
                secret => secret,
            }
        }
        Action::Service(service) => format_service(service.change(None, server).await?),
    };
    writeln!(std::io::stdout(), "{output}")?;
    Ok(Exit::Done)
}

impl ServiceArgs {
    async fn change(
        &self,
        change: Option<Change>,
        server: &ServerArgs,
    ) -> Result<ChangeServiceResponse, Failure> {
        let admin = self.admin.admin(server)?;
        Ok(admin.change_service(self.user.as_str(), change).await?)
    }
}

/// Creates a token and returns it. Only its hash is sent to the cluster.
async fn create_token(
    args: TokenArgs,
    scopes: &[TokenScope],
    server: &ServerArgs,
) -> Result<String, Failure> {
    let token = format!("{}.{}", args.service.user, Token::generate().reveal());
    let scopes = scopes.iter().map(|scope| match scope {
        TokenScope::Send => Scope::Send,
        TokenScope::Users => Scope::Users,
        TokenScope::Groups => Scope::Groups,
        TokenScope::Moderate => Scope::Moderate,
        TokenScope::Export => Scope::Export,
        TokenScope::Erase => Scope::Erase,
        TokenScope::Safety => Scope::Safety,
    });
    let grant = Change::Grant(ServiceToken {
        name: args.name,
        hash: Hash::of(token.as_bytes()).as_bytes().to_vec().into(),
        scopes: scopes.map(i32::from).collect(),
    });
    args.service.change(Some(grant), server).await?;
    Ok(token)
}

/// Revokes a token. An unknown name is an error, because a typo would leave the intended token
/// valid.
async fn revoke(
    TokenArgs { service, name }: TokenArgs,
    server: &ServerArgs,
) -> Result<String, Failure> {
    let existing = service
        .change(None, server)
        .await?
        .service
        .unwrap_or_default();
    let existed = existing.tokens.iter().any(|token| token.name == name);
    // An interrupted command may have revoked the token without logging that for a later restore.
    let result = service.change(Some(Change::Revoke(name.clone())), server);
    result.await?;
    if !existed {
        let message = format!(
            "{0} has no token named {name}; if an earlier command removed it, nothing is left to \
             do. List its tokens with `roost account service {0}`",
            service.user
        );
        return Err(Failure::new(Exit::Rejected, message));
    }
    Ok(format!("revoked token {name} for {}", service.user))
}

fn format_service(response: ChangeServiceResponse) -> String {
    let service = response.service.unwrap_or_default();
    let tokens = service.tokens.iter().map(|token| {
        let scopes = token.scopes().map(|scope| scope.as_str_name());
        let scopes: Vec<&str> = scopes
            .map(|item| item.trim_start_matches("SCOPE_"))
            .collect();
        format!("token {}: {}", token.name, scopes.join(", ").to_lowercase())
    });
    let url = service.webhook.as_ref().map_or("none", |item| &item.url);
    let has_events = service
        .webhook
        .as_ref()
        .is_some_and(|item| item.wants_events);
    let suffix = if has_events { " (with events)" } else { "" };
    let lines = tokens.chain([format!("webhook: {}{suffix}", sanitize(url))]);
    lines.collect::<Vec<_>>().join("\n")
}
