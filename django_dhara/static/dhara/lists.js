/* Lists: selecting rows, and the menus of the filters. The listeners are on the document, because a refresh replaces rows. */
"use strict";

(() => {
    const boxes = () => [...document.querySelectorAll("input.dhara-select")];
    let last = null;

    function showSelection() {
        const toggle = document.getElementById("dhara-toggle");
        if (!toggle) {
            return;
        }
        const counter = document.querySelector(".dhara-counter");
        const number = boxes().filter((box) => box.checked).length;
        const words = number === 0 ? counter.dataset.none : number === 1 ? counter.dataset.one : counter.dataset.many;
        counter.textContent = toggle.form.elements.select_across?.checked ? counter.dataset.all : words.replace("#", number);
        toggle.checked = number === boxes().length;
        toggle.indeterminate = number > 0 && !toggle.checked;
        toggle.hidden = false;
    }

    function select(input, isRange) {
        const all = boxes();
        const across = input.form.elements.select_across;
        const ends = [all.indexOf(last), all.indexOf(input)];
        if (!all.includes(input)) {
            all.forEach((box) => { box.checked = input.checked; });
        } else if (isRange && all.includes(last)) {
            all.slice(Math.min(...ends), Math.max(...ends) + 1).forEach((box) => { box.checked = input.checked; });
        }
        if (across && !input.checked) {
            across.checked = false;
        }
        last = input;
        showSelection();
        if (input.matches(".dhara-select:focus-visible")) {
            input.scrollIntoView({ block: "nearest" }); // the action bar may have just appeared on top of it
        }
    }

    document.addEventListener("click", (event) => {
        if (event.target.matches("#dhara-toggle, .dhara-select, .dhara-across input")) {
            select(event.target, event.shiftKey);
        }
        for (const menu of document.querySelectorAll(".dhara-menu")) {
            if (menu.contains(event.target)) {
                const frame = menu.parentElement.getBoundingClientRect();
                const isOnLeft = menu.getBoundingClientRect().left < frame.left + frame.width / 2;
                menu.classList.toggle("dhara-opens-forward", isOnLeft !== (document.dir === "rtl"));
            } else {
                menu.open = false;
            }
        }
    });

    // The second click of a double click could land on the next page, or discard the response with a new token.
    document.addEventListener("click", (event) => {
        if (event.detail > 1 && event.target.closest("button[type=submit]")?.form?.method === "post") {
            event.preventDefault();
        }
    });

    document.addEventListener("keydown", (event) => {
        const menu = document.querySelector(".dhara-menu[open]");
        const search = document.querySelector(".dhara-search [type=search]");
        if (event.key === "Escape" && menu) {
            menu.open = false;
            menu.querySelector("summary").focus();
        } else if (event.key === "/" && search && !event.target.matches("input, select, textarea")) {
            event.preventDefault();
            search.focus();
        } else if (event.key === "Enter" && event.target.matches("#changelist-form [type=checkbox]")) {
            // The actions come after up to 100 rows, so Enter on a row jumps to them instead of submitting without one.
            event.preventDefault();
            event.target.form.elements.action.focus();
        }
    });

    // In a form, the name beside a field for a model belongs to the id that the page was loaded with.
    for (const type of ["input", "click"]) {
        document.addEventListener(type, ({ target }) => {
            if (target.matches(type === "input" ? ".dhara-picker input" : ".related-lookup")) {
                target.parentElement.querySelector(".dhara-chosen")?.remove();
            }
        });
    }

    // After the Back button, the browser restores the checkboxes only after this script has run.
    window.addEventListener("pageshow", showSelection);
    document.addEventListener("dhara:refreshed", showSelection);
    showSelection();
})();
