// The tab that edits a group's configuration as YAML.

import { encodePath, get, post, put } from '../api.js';
import { configHistory } from './config-history.js';
import { confirmDialog, formDialog } from '../ui/dialog.js';
import { diffView } from '../ui/diff-view.js';
import { actionButton, el, flatten } from '../dom.js';
import { callout, card, emptyState, richText, toast } from '../ui/layout.js';
import { mergeTexts } from '../ui/line-diff.js';
import { can, whoami } from '../user.js';
import { yamlEditor } from '../ui/yaml-editor.js';
import { t } from '../i18n.js';

const TYPING_PAUSE_MS = 400;

// Unsaved edits by user and group, as { base, text }, so that they survive a visit to another page.
/** @type {Map<string, {base: Api.ConfigDocument, text: string}>} */
const drafts = new Map();

addEventListener('beforeunload', (event) => drafts.size && event.preventDefault());

// Returns the tab's content.
/** @param {Api.Group} group */
export function configTab(group) {
  const container = el('div', { class: 'parts', 'aria-busy': 'true' });
  const path = encodePath('groups', group.id, 'config');
  /** @param {Error} error */
  const unavailable = (error) => card('', emptyState(t`The configuration is unavailable`, richText(error.message)));
  get(path).then((current) => new ConfigEditor(path, current).render(), unavailable).then((content) => {
    container.replaceChildren(...flatten(content));
    container.removeAttribute('aria-busy');
  });
  return container;
}

class ConfigEditor {
  #path;
  #draftKey;
  // The revision that the text is based on, as { revision, document }.
  #base;
  /** @type {number | undefined} */
  #timer;
  #editor = yamlEditor({ label: t`Configuration`, readOnly: !can('operator'), onInput: () => this.#changed() });
  #state = el('span');
  #conflict = el('div', { role: 'alert', class: 'parts' });
  #errors = el('div', { role: 'alert' });
  #discard = actionButton(t`Discard changes`, () => this.#confirmDiscard());
  #review = actionButton(t`Review and save`, () => this.#reviewChanges(), { kind: 'primary' });

  /** @param {`groups/${string}/config`} path @param {Api.ConfigDocument} current */
  constructor(path, current) {
    this.#path = path;
    this.#draftKey = `${whoami().user.id}/${path}`;
    const draft = drafts.get(this.#draftKey) ?? { base: current, text: current.document };
    this.#base = draft.base;
    this.#load(draft.base, draft.text);
  }

  render() {
    const actions = can('operator') && [this.#discard, this.#review];
    // An editor without changes follows the group. One with changes finds out about a conflict when it saves.
    /** @param {number} revision */
    const onRevision = async (revision) => {
      if (revision <= this.#base.revision || this.#isDirty()) return;
      const latest = await get(this.#path);
      if (!this.#isDirty() && latest.revision > this.#base.revision) this.#load(latest);
    };
    return [
      card({ title: t`Configuration`, description: this.#state, actions },
        this.#conflict, this.#editor.element, this.#errors),
      configHistory(this.#path, onRevision),
    ];
  }

  #isDirty() {
    return this.#editor.getText() !== this.#base.document;
  }

  /** @param {Api.ConfigDocument} base */
  #load(base, text = base.document) {
    this.#base = base;
    this.#conflict.replaceChildren();
    this.#editor.setText(text);
    this.#changed();
  }

  #changed() {
    const { revision } = this.#base;
    const isDirty = this.#isDirty();
    this.#state.textContent = isDirty ? t`Revision ${revision}, with unsaved changes` : t`Revision ${revision}`;
    this.#discard.hidden = !isDirty;
    this.#review.disabled = !isDirty;
    clearTimeout(this.#timer);
    if (isDirty) {
      drafts.set(this.#draftKey, { base: this.#base, text: this.#editor.getText() });
      // If the gateway is unreachable, saving reports it.
      this.#timer = setTimeout(() => this.#validate().catch(() => {}), TYPING_PAUSE_MS);
    } else {
      drafts.delete(this.#draftKey);
      this.#showErrors([]);
    }
  }

  // Returns the errors in the current text, and shows them unless the text has changed meanwhile.
  async #validate() {
    const document = this.#editor.getText();
    const { errors } = await post(`${this.#path}/validate`, { document });
    if (document === this.#editor.getText()) this.#showErrors(errors);
    return errors;
  }

  /** @param {Api.DocumentError[]} errors */
  #showErrors(errors) {
    this.#editor.showErrors(errors);
    /** @param {Api.DocumentError} error */
    const item = ({ line, path, message }) => el('li', {},
      line > 0 && actionButton(t`Line ${line}`, () => this.#editor.goToLine(line), { kind: 'link' }),
      ' ', path && [el('code', {}, path), ': '], richText(message));
    this.#errors.replaceChildren(errors.length ? callout('bad', el('ul', { class: 'errors' }, errors.map(item))) : '');
  }

  #confirmDiscard() {
    confirmDialog(t`Discard your changes?`, t`The editor loads the current configuration.`, t`Discard`,
      async () => this.#load(await get(this.#path)));
  }

  async #reviewChanges() {
    const [base, document] = [this.#base, this.#editor.getText()];
    const [error] = await this.#validate();
    if (error) return this.#editor.goToLine(error.line);
    const diff = diffView(t`Your changes`, base.document, document);
    return formDialog(t`Save these changes?`, [diff], t`Save`, async () => {
      try {
        const { revision } = await put(this.#path, { document }, base.revision);
        // The gateway normalizes the document, for example by adding the ports that it assigned.
        this.#load(await get(this.#path).catch(() => ({ revision, document, stale: false })));
        toast(t`Saved revision ${revision}.`);
      } catch (failure) {
        if (/** @type {Failure} */ (failure).reason !== 'revision_conflict') throw failure;
        this.#rebase(await get(this.#path));
      }
    }).classList.add('wide');
  }

  // Moves the user's edits on top of someone else's. Nothing is saved until the user has reviewed the result.
  /** @param {Api.ConfigDocument} latest */
  #rebase(latest) {
    const [previous, text] = [this.#base.document, this.#editor.getText()];
    const merged = mergeTexts(previous, text, latest.document);
    this.#load(latest, merged ?? text);
    this.#conflict.replaceChildren(
      callout(merged === undefined ? 'bad' : 'warn',
        el('strong', {}, t`Not saved: someone else has saved revision ${latest.revision} with the changes below.`), ' ',
        merged === undefined
          ? t`They overlap with yours and were not merged. Saving your text as it is will undo them.`
          : t`They have been merged into your text. Review it and save again.`),
      diffView(t`Their changes`, previous, latest.document));
  }
}
