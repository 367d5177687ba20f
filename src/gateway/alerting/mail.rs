//! Email delivery over SMTP (RFC 5321).
//!
//! All recipients share one mail transaction. A rejected recipient does not prevent delivery to the others.

use std::{fs, io, path::Path, time::Duration};

use lettre::{
    Address,
    address::AddressError,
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
use warren_gateway_config::config::notify::{Mail, MailAddress, MailServer, MailTls};

use crate::{
    outbox::{Message, Outcome},
    text,
};

const CONNECT_WITHIN: Duration = Duration::from_secs(10);

/// Why an email could not be built or submitted.
#[derive(Debug, Error)]
enum MailError {
    #[error("failed to read {path}: {source}")]
    Read { path: String, source: io::Error },
    #[error("invalid email address `{address}`: {source}")]
    Address { address: String, source: AddressError },
    #[error(transparent)]
    Build(#[from] lettre::error::Error),
    #[error(transparent)]
    Smtp(#[from] SmtpError),
}

/// Emails the notification to the addresses in `remaining`, or to all recipients if `remaining` is empty.
pub(crate) async fn send(
    mail: &Mail,
    ca: Option<&Path>,
    message: &Message,
    source: &str,
    left: &[String],
) -> Outcome {
    let to: Vec<&MailAddress> =
        mail.to.iter().filter(|to| left.is_empty() || left.contains(&text_of(to))).collect();
    let place = format!("{}:{}", mail.server.host, mail.server.port);
    let all = || to.iter().map(|to| text_of(to)).collect();
    let failed = |why: String| Outcome::Failed { why, left: all(), wait: None };
    let letter = match letter(mail, message, source) {
        Ok(letter) => letter,
        Err(error) => return failed(error.to_string()),
    };
    let mut connection = match connect(mail, ca).await {
        Ok(connection) => connection,
        Err(why) => return failed(format!("failed to connect to mail server {place}: {why}")),
    };
    let outcome = hand_over(&mut connection, mail, &to, &letter).await;
    // The outcome is already known, so a failed QUIT does not matter.
    drop(connection.quit().await);
    outcome.unwrap_or_else(|why| failed(format!("failed to send email through {place}: {why}")))
}

async fn hand_over(
    connection: &mut AsyncSmtpConnection,
    mail: &Mail,
    to: &[&MailAddress],
    letter: &[u8],
) -> Result<Outcome, MailError> {
    let from = address(&mail.from)?;
    connection.command(MailFrom::new(Some(from), Vec::new())).await?;
    let (mut taken, mut refused, mut later) = (0, Vec::new(), Vec::new());
    for to in to {
        match connection.command(Rcpt::new(address(to)?, Vec::new())).await {
            Ok(_) => taken += 1,
            Err(error) if error.is_permanent() => {
                refused.push(format!("recipient {} was rejected: {error}", to.as_str()))
            }
            Err(error) if error.is_transient() => later.push((text_of(to), error.to_string())),
            Err(error) => return Err(error.into()),
        }
    }
    if taken > 0 {
        connection.command(Data).await?;
        connection.message(letter).await?;
    }
    let refused = (!refused.is_empty()).then(|| refused.join("; "));
    if later.is_empty() {
        return Ok(match refused {
            Some(why) if taken == 0 => Outcome::Refused { why },
            refused => Outcome::Taken { refused },
        });
    }
    let why = later.iter().map(|(to, why)| format!("delivery to {to} was deferred: {why}")).chain(refused);
    let why = why.collect::<Vec<_>>().join("; ");
    Ok(Outcome::Failed { why, left: later.into_iter().map(|(to, _)| to).collect(), wait: None })
}

async fn connect(mail: &Mail, ca: Option<&Path>) -> Result<AsyncSmtpConnection, MailError> {
    let MailServer { host, port, user, tls } = &mail.server;
    let hello = ClientId::Domain(domain(&mail.from).to_owned());
    let parameters = || parameters(host, ca);
    let from_the_start = if *tls == MailTls::On { Some(parameters()?) } else { None };
    let connect = AsyncSmtpConnection::connect_tokio1(
        (host.as_str(), *port),
        Some(CONNECT_WITHIN),
        &hello,
        from_the_start,
        None,
    );
    let mut connection = connect.await?;
    if *tls == MailTls::StartTls {
        connection.starttls(parameters()?, &hello).await?;
    }
    if let (Some(user), Some(file)) = (user, &mail.password_file) {
        // Read for every notification, so that a rotated password takes effect without a restart.
        let password = read(file)?.trim_end_matches(['\r', '\n']).to_owned();
        let credentials = Credentials::new(user.clone(), password);
        connection.auth(&[Mechanism::Plain, Mechanism::Login], &credentials).await?;
    }
    Ok(connection)
}

fn parameters(host: &str, ca: Option<&Path>) -> Result<TlsParameters, MailError> {
    let mut parameters = TlsParameters::builder(host.to_owned());
    if let Some(file) = ca {
        let root = Certificate::from_pem(read(file)?.as_bytes())?;
        parameters = parameters.certificate_store(CertificateStore::None).add_root_certificate(root);
    }
    Ok(parameters.build()?)
}

/// Formats the email. Every attempt has the same `Message-ID`, so that mail clients can drop duplicates.
fn letter(mail: &Mail, message: &Message, source: &str) -> Result<Vec<u8>, MailError> {
    let mailbox = |of: &MailAddress| address(of).map(|address| Mailbox::new(None, address));
    let date = std::time::UNIX_EPOCH + Duration::from_millis(message.made_ms);
    let mut letter = Email::builder()
        .from(mailbox(&mail.from)?)
        .subject(format!("[Warren] {}", text::subject(message)))
        .date(date)
        .message_id(Some(format!("<{}@{}>", message.id, domain(&mail.from))))
        .header(header::ContentType::TEXT_PLAIN)
        // Suppresses automatic replies (RFC 3834, section 5).
        .raw_header(header::HeaderValue::new(
            header::HeaderName::new_from_ascii_str("Auto-Submitted"),
            "auto-generated".to_owned(),
        ));
    for to in &mail.to {
        letter = letter.to(mailbox(to)?);
    }
    Ok(letter.body(text::body(message, source))?.formatted())
}

fn address(of: &MailAddress) -> Result<Address, MailError> {
    of.as_str().parse().map_err(|source| MailError::Address { address: of.as_str().to_owned(), source })
}

fn domain(of: &MailAddress) -> &str {
    of.as_str().rsplit_once('@').map_or("localhost", |(_, domain)| domain)
}

fn text_of(address: &MailAddress) -> String {
    address.as_str().to_owned()
}

fn read(file: &Path) -> Result<String, MailError> {
    fs::read_to_string(file).map_err(|source| MailError::Read { path: file.display().to_string(), source })
}
