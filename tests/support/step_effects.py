"""Steps that record their effects, and fail as often as a test asks."""

ALWAYS = 100


class Declined(Exception):
    def __init__(self, code=51, **attributes):
        super().__init__(f"declined with {code}")
        vars(self).update(code=code, **attributes)


class Effects(list):
    """The effects of a task. A try that has failed ends with an exclamation mark."""

    def do(self, name, fails=0, error=Declined):
        def function(*row):
            if self.count(f"{name}!") < fails:
                self.append(f"{name}!")
                raise error()
            self.append(name)

        return function

    def step(self, context, name, *arguments):
        return context.step(name, self.do(name, *arguments))

    def cleanup(self, context, name, *arguments):
        with context.cleanup():
            return self.step(context, name, *arguments)

    def fallback(self, context, name, *arguments):
        with context.fallback():
            return self.step(context, name, *arguments)


def last_error(result):
    assert result.state == "DEAD"
    return result.errors[-1].traceback
