//! Email delivery over SMTP (RFC 5321).
//!
//! All recipients share one mail transaction. A rejected recipient does not prevent delivery to the
//! others.

use std::{path::Path, time::Duration};

use lettre::{
    message::{Mailbox, Message as Email, header},
    transport::smtp::{
        Error as SmtpError,
        authentication::{Credentials, Mechanism},
        client::{AsyncSmtpConnection, Certificate, CertificateStore, TlsParameters},
        commands::{Data, Mail as MailFrom, Rcpt},
        extension::ClientId,
    },
};
use thiserror::Error;
use warren_gateway_config::config::notify::{EmailAddress, EmailConfig, SmtpServer, SmtpTlsMode};
use warren_net::{offload, tls::TlsFailure};
use warren_store::{DeliveryRecord, EventRecord};

use crate::{
    outcome::{Accepted, DeliveryError, ReceiverError},
    render::TextMessage,
    webhook::read_file,
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Why an email could not be built or submitted.
#[derive(Debug, Error)]
enum MailError {
    #[error(transparent)]
    Read(#[from] ReceiverError),
    #[error(transparent)]
    Build(#[from] lettre::error::Error),
    #[error("{}", describe_smtp_error(.0))]
    Smtp(#[from] SmtpError),
}

fn describe_smtp_error(error: &SmtpError) -> String {
    match TlsFailure::find(error) {
        Some(failure) => format!(
            "TLS handshake failed: {failure}{}",
            failure.strict_ca_advice("ca")
        ),
        None => error.to_string(),
    }
}

/// Which of a receiver's addresses an attempt is for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Recipients<'a> {
    All,
    /// Those that the server has deferred. The others must not get the email twice.
    Deferred(&'a [String]),
}

impl<'a> Recipients<'a> {
    /// Returns the recipients of a delivery's next attempt. Its record lists none until the server
    /// has deferred some.
    pub(crate) fn of(delivery: &'a DeliveryRecord) -> Self {
        match delivery.remaining.as_slice() {
            [] => Self::All,
            deferred => Self::Deferred(deferred),
        }
    }

    fn contains(self, address: &EmailAddress) -> bool {
        match self {
            Self::All => true,
            Self::Deferred(deferred) => deferred.contains(&address_to_string(address)),
        }
    }

    /// The inverse of [`Self::of`].
    fn to_record(self) -> Vec<String> {
        match self {
            Self::All => Vec::new(),
            Self::Deferred(deferred) => deferred.to_vec(),
        }
    }

    /// Returns the error of an attempt that reached none of these recipients.
    fn failure(self, reason: String) -> DeliveryError {
        DeliveryError::Email {
            reason,
            remaining: self.to_record(),
        }
    }
}

/// Emails the notification.
pub(crate) async fn send(
    config: &EmailConfig,
    ca: Option<&Path>,
    event: &EventRecord,
    recipients: Recipients<'_>,
) -> Result<Accepted, DeliveryError> {
    let to: Vec<&EmailAddress> = config
        .to
        .iter()
        .filter(|to| recipients.contains(to))
        .collect();
    let server = format!("{}:{}", config.server.host, config.server.port);
    let email =
        build_email(config, event).map_err(|error| recipients.failure(error.to_string()))?;

    let mut connection = connect(config, ca).await.map_err(|error| {
        recipients.failure(format!(
            "failed to connect to mail server {server}: {error}"
        ))
    })?;
    let outcome = submit_email(&mut connection, config, &to, &email).await;
    // The outcome is already known, so a failed QUIT does not matter.
    drop(connection.quit().await);

    outcome.map_err(|error| {
        recipients.failure(format!("failed to send email through {server}: {error}"))
    })?
}

/// Returns the server's decision about the recipients, or fails if the transaction did not get that
/// far.
async fn submit_email(
    connection: &mut AsyncSmtpConnection,
    config: &EmailConfig,
    to: &[&EmailAddress],
    email: &[u8],
) -> Result<Result<Accepted, DeliveryError>, MailError> {
    let from = config.from.to_smtp();
    connection
        .command(MailFrom::new(Some(from), Vec::new()))
        .await?;

    let mut accepted = 0;
    let mut problems = Vec::new();
    let mut remaining = Vec::new();
    for to in to {
        match connection
            .command(Rcpt::new(to.to_smtp(), Vec::new()))
            .await
        {
            Ok(_) => accepted += 1,
            Err(error) if error.is_permanent() => {
                problems.push(format!("recipient {} was rejected: {error}", to.as_str()))
            }
            Err(error) if error.is_transient() => {
                problems.push(format!("delivery to {} was deferred: {error}", to.as_str()));
                remaining.push(address_to_string(to));
            }
            Err(error) => return Err(error.into()),
        }
    }

    if accepted > 0 {
        connection.command(Data).await?;
        connection.message(email).await?;
    }

    let reason = problems.join("; ");
    Ok(if !remaining.is_empty() {
        Err(DeliveryError::Email { reason, remaining })
    } else if accepted == 0 && !problems.is_empty() {
        Err(DeliveryError::Rejected(reason))
    } else {
        Ok(Accepted {
            status: None,
            warning: reason,
        })
    })
}

async fn connect(
    config: &EmailConfig,
    ca: Option<&Path>,
) -> Result<AsyncSmtpConnection, MailError> {
    let SmtpServer {
        host,
        port,
        user,
        tls,
    } = &config.server;
    let hello = ClientId::Domain(config.from.to_smtp().domain().to_owned());

    let implicit_tls = if *tls == SmtpTlsMode::Implicit {
        Some(tls_parameters(host, ca).await?)
    } else {
        None
    };
    let server = (host.as_str(), *port);
    let mut connection = AsyncSmtpConnection::connect_tokio1(
        server,
        Some(CONNECT_TIMEOUT),
        &hello,
        implicit_tls,
        None,
    )
    .await?;

    if *tls == SmtpTlsMode::StartTls {
        connection
            .starttls(tls_parameters(host, ca).await?, &hello)
            .await?;
    }

    if let (Some(user), Some(file)) = (user, &config.password_file) {
        // Read for every notification, so that a rotated password takes effect without a restart.
        let password = read_file(file)
            .await?
            .trim_end_matches(['\r', '\n'])
            .to_owned();
        let credentials = Credentials::new(user.clone(), password);
        connection
            .auth(&[Mechanism::Plain, Mechanism::Login], &credentials)
            .await?;
    }

    Ok(connection)
}

async fn tls_parameters(host: &str, ca: Option<&Path>) -> Result<TlsParameters, MailError> {
    let mut parameters = TlsParameters::builder(host.to_owned());
    if let Some(file) = ca {
        let root = Certificate::from_pem(read_file(file).await?.as_bytes())?;
        parameters = parameters
            .certificate_store(CertificateStore::None)
            .add_root_certificate(root);
    }
    // This may read the system trust store.
    Ok(offload!(parameters.build()).await?)
}

/// Formats the email. Every attempt has the same `Message-ID`, so that mail clients can drop
/// duplicates.
fn build_email(config: &EmailConfig, event: &EventRecord) -> Result<Vec<u8>, MailError> {
    let message = TextMessage::new(event);
    let date = std::time::UNIX_EPOCH + Duration::from_millis(event.created_ms);
    let from = config.from.to_smtp();
    let message_id = format!("<{}@{}>", event.id, from.domain());
    let mut email = Email::builder()
        .from(Mailbox::new(None, from))
        .subject(format!("[Warren] {}", message.subject))
        .date(date)
        .message_id(Some(message_id))
        .header(header::ContentType::TEXT_PLAIN)
        // Suppresses automatic replies (RFC 3834, section 5).
        .raw_header(header::HeaderValue::new(
            header::HeaderName::new_from_ascii_str("Auto-Submitted"),
            "auto-generated".to_owned(),
        ));

    for to in &config.to {
        email = email.to(Mailbox::new(None, to.to_smtp()));
    }

    Ok(email.body(message.body)?.formatted())
}

fn address_to_string(address: &EmailAddress) -> String {
    address.as_str().to_owned()
}
