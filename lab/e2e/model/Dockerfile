ARG PYTHON=python:3.14-slim
FROM ${PYTHON}
WORKDIR /app
COPY requirements.txt .
RUN pip install --no-cache-dir --require-hashes --requirement requirements.txt
COPY app.py .
ENTRYPOINT ["python", "-m", "uvicorn", "app:app", "--host=0.0.0.0", "--no-access-log"]
