// Keeps a <dhara-progress> element up to date. Each progress bar loads this file, so it may run more than once.
"use strict";
if (!customElements.get("dhara-progress")) {
  customElements.define("dhara-progress", class extends HTMLElement {
    static INTERVAL = 1000;
    static MAX_INTERVAL = 30000;
    static TIMEOUT = 15000;
    #timer;
    #failures = 0;

    connectedCallback() {
      // The page's own scripts must have added their listeners before the end is announced.
      if (document.readyState === "complete") {
        this.#timer = setTimeout(() => this.#continue());
      } else {
        window.addEventListener("load", () => this.#continue(), { once: true });
      }
    }

    disconnectedCallback() {
      clearTimeout(this.#timer);
    }

    get #bar() {
      return this.querySelector("[data-poll-url]");
    }

    #continue() {
      clearTimeout(this.#timer);
      if (!this.isConnected || !this.#bar) return; // without a bar, htmx does the polling
      const progress = JSON.parse(this.#bar.dataset.progress);
      const status = this.querySelector("[role=status]");
      if (status && status.textContent !== progress.label) status.textContent = progress.label;
      if (progress.finished) {
        this.#finish(progress);
      } else {
        const { INTERVAL, MAX_INTERVAL } = this.constructor;
        const delay = document.hidden ? 5 * INTERVAL : INTERVAL;
        this.#timer = setTimeout(() => this.#poll(), Math.min(delay * 2 ** this.#failures, MAX_INTERVAL));
      }
    }

    async #poll() {
      try {
        const response = await fetch(this.#bar.dataset.pollUrl, { signal: AbortSignal.timeout(this.constructor.TIMEOUT) });
        const bar = new DOMParser().parseFromString(await response.text(), "text/html").querySelector("[data-poll-url]");
        if (!bar) throw new Error(`the response has the status ${response.status} and no progress bar`);
        if (!bar.isEqualNode(this.#bar)) this.#bar.replaceWith(bar);
        this.#failures = 0;
      } catch (error) {
        this.#failures += 1;
        console.warn("Could not update the progress:", error);
      }
      this.#continue();
    }

    #finish(detail) {
      const { successUrl } = this.#bar.dataset;
      const event = new CustomEvent("dhara:finished", { detail, bubbles: true, cancelable: true });
      if (!this.dispatchEvent(event) || !successUrl) return;
      // If only the hash differs, replace() does not load the page again.
      const isSamePage = new URL(successUrl, location.href).href.split("#")[0] === location.href.split("#")[0];
      location.replace(successUrl);
      if (isSamePage && successUrl.includes("#")) location.reload();
    }
  });
}
