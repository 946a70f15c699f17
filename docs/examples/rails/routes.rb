Rails.application.routes.draw do
  get "visits", to: "visits#index"
end
