/* Refreshes a page that includes live.html: fetches the page's URL and applies the differences with
   morph.js. Refreshing is suspended while rows of a list are selected. */
"use strict";

(() => {
    const bar = document.querySelector("[data-refresh]");
    if (!bar) {
        return;
    }
    const root = bar.closest(".dhara");
    const interval = Number(bar.dataset.refresh) * 1000;
    const words = { ...bar.dataset };
    const button = root.querySelector(".dhara-pause");
    const TIMEOUT = 10_000;
    let timer = 0;
    let loadedAt = Date.now();
    let isFetching = false;
    // The task list is expensive to build, so it is refreshed only on request.
    const [setting, byDefault] = "optional" in words ? ["dhara-list-paused", "yes"] : ["dhara-paused", "no"];
    let isPaused = (sessionStorage.getItem(setting) ?? byDefault) === "yes";
    let trouble = "";

    function say() {
        const state = trouble || (isPaused ? words.paused : words.live);
        const said = root.querySelector(".dhara-said");
        if (said.textContent !== state) {
            said.textContent = state;
        }
        root.classList.toggle("dhara-stale", Boolean(trouble));
        root.classList.toggle("dhara-is-paused", isPaused && !trouble);
        button.textContent = isPaused ? words.resume : words.pause;
    }

    function age() {
        const seconds = Math.round((Date.now() - loadedAt) / 1000);
        return seconds < 120 ? `${seconds} s` : `${Math.round(seconds / 60)} min`;
    }

    async function refresh() {
        if (isFetching || isSelecting()) {
            return;
        }
        isFetching = true;
        try {
            const response = await fetch(location.href, {
                headers: { Accept: "text/html" }, cache: "no-store", signal: AbortSignal.timeout(TIMEOUT),
            });
            if (response.ok) {
                const page = new DOMParser().parseFromString(await response.text(), "text/html");
                take(page.querySelector("[data-refresh]")?.closest(".dhara"));
            } else {
                trouble = words.failed.replace("%s", response.status);
            }
        } catch {
            trouble = words.stale.replace("%s", age());
        }
        isFetching = false;
        say();
    }

    /* Adding or removing rows could shift the list while the user is selecting rows, or is about to press a button. */
    function isSelecting() {
        return root.querySelector(".dhara-select:checked, select:focus, .field-button_:hover") !== null;
    }

    function take(fresh) {
        if (!fresh) {
            trouble = words.gone;
            stop();
            return;
        }
        trouble = "";
        loadedAt = Date.now();
        fresh.classList.add(...root.classList);
        if (!isSelecting()) {
            dharaMorph(root, fresh);
        }
    }

    function stop() {
        clearInterval(timer);
        timer = 0;
    }

    function go() {
        stop();
        if (!isPaused && !document.hidden) {
            timer = setInterval(refresh, interval);
        }
    }

    button.addEventListener("click", () => {
        isPaused = !isPaused;
        sessionStorage.setItem(setting, isPaused ? "yes" : "no");
        say();
        go();
        if (!isPaused) {
            refresh();
        }
    });

    document.addEventListener("visibilitychange", () => {
        go();
        if (!document.hidden && !isPaused && Date.now() - loadedAt > interval) {
            refresh();
        }
    });

    /* Show the values of the step under the pointer next to the chart's title, without the delay of a tooltip. */
    root.addEventListener("pointerover", (event) => {
        const title = event.target.closest?.(".dhara-hit")?.querySelector("title");
        const readout = event.target.closest?.(".dhara-chart")?.querySelector(".dhara-readout");
        if (readout) {
            readout.textContent = title ? title.textContent : "";
        }
    });
    root.addEventListener("pointerout", (event) => {
        const chart = event.target.closest?.(".dhara-chart");
        if (chart && !chart.contains(event.relatedTarget)) {
            chart.querySelector(".dhara-readout").textContent = "";
        }
    });

    button.hidden = false;
    say();
    go();
})();
