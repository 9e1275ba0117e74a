// Runs a bulk change while its page is open: show each response, then request the next step.
"use strict";

document.addEventListener("DOMContentLoaded", () => {
    const shown = document.getElementById("dhara-bulk");
    const failed = document.getElementById("dhara-failed");
    if (!shown) {
        return;
    }

    async function step(form) {
        const answer = await fetch(form.getAttribute("action"), {
            method: "POST",
            body: new FormData(form),
            headers: {Accept: "application/json"},
            redirect: "error",
        });
        if (!answer.ok) {
            const {detail} = await answer.json().catch(() => ({}));
            throw Object.assign(new Error(answer.status), {detail});
        }
        return answer.json();
    }

    // If another browser is running a step, our request returns at once without progress. Wait before trying again.
    const pause = () => new Promise((resolve) => { setTimeout(resolve, 500); });

    // Once the user has pressed a button, the next page goes on.
    let isLeaving = false;
    shown.addEventListener("submit", () => { isLeaving = true; });

    async function go() {
        let form = shown.querySelector("form[data-dhara-step]");
        let last = null;
        while (form && !isLeaving) {
            const {html, stand} = await step(form);
            const fresh = Object.assign(shown.cloneNode(), {innerHTML: html});
            dharaMorph(shown, fresh);
            form = fresh.querySelector("form[data-dhara-step]");
            if (form && stand === last) {
                await pause();
            }
            last = stand;
        }
    }

    go().catch((error) => {
        failed.className = "dhara-alert dhara-dead";
        failed.textContent = error.detail || shown.dataset.failed;
    });
});
