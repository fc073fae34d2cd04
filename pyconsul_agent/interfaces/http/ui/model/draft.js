/**
 * The state of an editor. It follows the stored object until the person edits it, and is saved only if the object still
 * has the content that the edit began with.
 */

import { Refusal } from "../core/api.js";
import { route } from "../core/route.js";
import { contentOf, isEqual, merged } from "./content.js";

/**
 * @typedef {object} Editor
 * @property {string} noun what messages call the object
 * @property {object} [start] the first content of a new object; absent for a stored one
 * @property {(stored: any) => any} [content] selects what is edited and compared; by default, `contentOf`
 * @property {(value: any) => Promise<any>} [read] resolves to the current object, or to null if there is none. A new
 *   object needs it only if its write could replace an existing one.
 * @property {(value: any, current: any) => Promise<any>} send writes it, and resolves to false if check-and-set failed
 * @property {(value: any) => string} [exists] the message for a new object whose name is taken
 */

/** The drafts that outlast their page, by datacenter and name. @type {Map<string, Draft>} */
const kept = new Map();

/** Returns the unsaved draft with this name in the current datacenter. @param {string} name */
export function keptDraft(name) {
  const draft = kept.get(`${route().dc}/${name}`);
  return draft?.isEdited ? draft : undefined;
}

/**
 * Returns the draft of a form on a page. Its edits are kept under `name` when the page is left.
 * @param {string} name @param {Editor} editor @param {() => void} redraw
 */
export function pageDraft(name, editor, redraw) {
  const draft = keptDraft(name) ?? new Draft(editor, redraw, name);
  draft.restored = draft.isEdited ? { base: draft.base, value: draft.value } : null;
  draft.editor = editor;
  draft.redraw = redraw;
  return draft;
}

/** Whether any page has an unsaved edit. */
export function hasKeptDrafts() {
  return [...kept.values()].some((draft) => draft.isEdited);
}

/** Drops the kept drafts, because they hold what the previous token could read. */
export function forgetDrafts() {
  kept.clear();
}

addEventListener("beforeunload", (event) => {
  if (hasKeptDrafts()) event.preventDefault();
});

export class Draft {
  /** Why the last save failed, unless it was a conflict. */
  problem = "";
  /** Whether it is shown as JSON instead of as a form. */
  isRaw = false;
  /** @type {{ base: any, value: any } | null} The edit as an earlier visit to the page left it. */
  restored = null;
  /** @type {any} The latest known object: null if it is gone, and undefined if it is unknown. */
  #stored;
  /** @type {any} */
  #followed;
  /** @type {{ base: any, value: any, text?: string } | null} `base` is the object that the edit began with. */
  #edit = null;
  #isSaving = false;
  #datacenter = route().dc;
  #content;

  /** @param {Editor} editor @param {() => void} redraw @param {string} [name] see `pageDraft` */
  constructor(editor, redraw, name = "") {
    this.name = name;
    this.editor = editor;
    this.redraw = redraw;
    this.isNew = Boolean(editor.start);
    this.#stored = editor.start;
    this.#content = editor.content ?? contentOf;
  }

  /**
   * Takes the object from the page's query. Call it while drawing, so that an edit begins with what is on the screen.
   * @param {any} stored
   */
  follow(stored) {
    // A save may know more than the query: a newer object, or that an unreadable one is gone.
    const isKnownGone = stored === undefined && this.#stored === null;
    if (stored !== this.#followed && !isKnownGone) this.#stored = stored;
    this.#followed = stored;
    if (this.hasConflict) this.#endIfStored();
  }

  /** Ends an edit that is stored already, as after a lost response. Returns whether it did. */
  #endIfStored() {
    if (!isEqual(this.value, this.theirs)) return false;
    this.#edit = null;
    this.problem = "";
    return true;
  }

  /** The object that the page describes. During an edit, there is one even if it is gone or unreadable. */
  get shown() {
    return this.#stored ?? this.#edit?.base;
  }

  /** The content before the edit. */
  get base() {
    return this.#content(this.#edit?.base ?? this.#stored);
  }

  /** The content with the edit, including the fields that the form does not show. */
  get value() {
    return this.#edit ? this.#edit.value : this.base;
  }

  /** The JSON as it was typed, which may be invalid. */
  get text() {
    return this.#edit?.text;
  }

  get isEdited() {
    return this.#edit !== null;
  }

  /** The stored content, or null if the object is gone. */
  get theirs() {
    return this.#stored && this.#content(this.#stored);
  }

  /** Whether the object was deleted during the edit. */
  get isGone() {
    return this.hasConflict && !this.theirs;
  }

  get hasConflict() {
    // During a save, the query may report this draft's own write.
    return this.isEdited && !this.#isSaving && this.#stored !== undefined && !isEqual(this.base, this.theirs);
  }

  /** @param {any} value @param {string} [text] */
  edit(value, text) {
    if (!this.isEdited) this.restored = null;
    this.#edit = { base: this.#edit?.base ?? this.#stored, value, text };
    if (this.name) this.#keep();
    this.problem = "";
    this.redraw();
  }

  #keep() {
    for (const [id, other] of kept) if (!other.isEdited) kept.delete(id);
    kept.set(`${this.#datacenter}/${this.name}`, this);
  }

  /** Edits some of the fields. @param {object} fields */
  set(fields) {
    this.edit({ ...this.value, ...fields });
  }

  discard() {
    this.#edit = null;
    this.problem = "";
    this.redraw();
  }

  /** Resolves a conflict by applying the person's changes to the stored object. It writes nothing. */
  rebase() {
    this.#edit = { base: this.#stored, value: merged(this.base, this.value, this.theirs) };
    this.redraw();
  }

  /** Resolves to whether the value was written. If not, the edit stays, and `hasConflict` or `problem` says why. */
  async save() {
    if (this.#isSaving) return false;
    this.#isSaving = true;
    this.problem = "";
    try {
      return await (this.isNew ? this.#create() : this.#update());
    } catch (error) {
      if (!(error instanceof Refusal)) throw error;
      this.problem = error.message;
      return false;
    } finally {
      this.#isSaving = false;
      this.redraw();
    }
  }

  async #create() {
    const { value, editor } = this;
    const existing = await this.#read(value);
    if (!existing && (await editor.send(value, null)) !== false) {
      this.#edit = null;
      return true;
    }
    throw new Refusal("refused", editor.exists?.(value) ?? `This ${editor.noun} already exists.`);
  }

  async #update() {
    const { base, value } = this;
    this.#stored = await this.#read(value);
    if (!isEqual(base, this.theirs)) return this.#endIfStored();
    if ((await this.editor.send(value, this.#stored)) === false)
      throw new Refusal("refused", "It was just changed by another client, so it was not saved.");
    this.restored = null;
    try {
      this.#stored = await this.#read(value);
    } catch (error) {
      // The write succeeded, but may have removed the token's own access. The page's query reports such an error.
      if (!(error instanceof Refusal)) throw error;
    }
    // What was typed during the requests stays, as an edit of what was written.
    if (this.#edit?.value === value) this.#edit = null;
    else if (this.#edit && isEqual(value, this.theirs)) this.#edit.base = this.#stored;
    return true;
  }

  /** @param {any} value */
  async #read(value) {
    const current = await this.editor.read?.(value);
    // Requests go to the datacenter in the address. If the person chose another one during this read, the write that
    // follows would replace the object of the same name there.
    if (route().dc !== this.#datacenter) throw new Refusal("refused", "Not saved, because you left the datacenter.");
    return current;
  }
}
